//! Writes a key on a Redis server. The server rejects the write if this process was paused and a later lock
//! holder has written the key meanwhile.
//!
//! ```text
//! fenced_write HOST:PORT,... redis://HOST:PORT TEXT
//! ```

use quorate_server_client::blocking::Client;

/// A script that compares the token with the highest token seen for the key. `docs/server/guides/fencing.md`
/// has equivalent checks for other stores.
const SET_WITH_TOKEN: &str = include_str!("../../../../../docs/server/guides/fencing/redis.lua");

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [nodes, store, text] = &arguments[..] else {
        return Err("usage: fenced_write HOST:PORT,... redis://HOST:PORT TEXT".into());
    };
    let mut store = redis::Client::open(store.as_str())?.get_connection()?;
    let lock = Client::connect(nodes.split(','))?.lock("report")?;
    // The store may be this cluster, where a key cannot have the name of the lock.
    let keys = ["report:text", "report:token"];
    let () = redis::cmd("EVAL")
        .arg(SET_WITH_TOKEN)
        .arg(keys.len())
        .arg(&keys)
        .arg(lock.token())
        .arg(text)
        .query(&mut store)?;
    println!("written with token {}", lock.token());
    Ok(lock.release()?)
}
