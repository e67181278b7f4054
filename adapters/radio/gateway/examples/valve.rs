//! Opens a valve of the template `valves`, through a bridge on a serial port. Board 0 closes all valves.

#[expect(dead_code, reason = "a gateway needs only the state")]
#[path = "../../templates/nrf52840/src/valves.rs"]
mod valves;

use quorate_gateway::{Config, Gateway, Port};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, site, port, board] = &arguments[..] else { return Err("usage: valve SITE PORT BOARD".into()) };

    let site = quorate_site::Site::read(site.as_ref())?;
    let config = Config::new(site.cluster, 100).with_keys(site.key, site.second_key());
    let mut gateway = Gateway::<valves::Valves>::open(config, Port::serial(port), &[1, 2, 3])?;

    let board: u32 = board.parse()?;
    gateway.command((board > 0).then_some(board))?;
    println!("{:?}", gateway.read()?);
    for member in gateway.members()? {
        println!("{member:?}");
    }
    Ok(())
}
