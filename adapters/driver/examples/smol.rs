//! A replicated counter on smol. `smol DIRECTORY OWN_ADDRESS ADDRESS...` adds one, and goes on serving.

use quorate_driver::replica::{Builder, Log, WithoutIo};
use quorate_driver::{Endpoint, Packet, StopReason};
use smol::channel::{Receiver, Sender, bounded};
use smol::net::{TcpListener, TcpStream};
use smol::{Timer, prelude::*};
use std::collections::HashMap;

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Counter(u64);

impl quorate::State for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, _: quorate::EntryMeta, amount: &u64) -> u64 {
        self.0 = self.0.saturating_add(*amount);
        self.0
    }
}

/// Runs the node. Packets for a peer that does not keep up are dropped, and the node repeats them.
async fn drive(mut node: Endpoint<Log>, incoming: Receiver<Vec<u8>>) -> Result<(), StopReason> {
    let mut peers = HashMap::new();
    loop {
        let timer = Timer::at(node.deadline());
        let input = async { incoming.recv().await.ok() }.or(async { Err(timer.await).ok() });
        match async { Ok(node.transmit().await) }.or(async { Err(input.await) }).await {
            Ok(packet) => {
                let Some(Packet { to, is_urgent, bytes }) = packet? else { continue };
                _ = peers.entry((to.clone(), is_urgent)).or_insert_with(|| dial(to)).try_send(bytes);
            }
            Err(received) => received.into_iter().for_each(|packet| node.receive(packet)),
        }
    }
}

fn dial(address: String) -> Sender<Vec<u8>> {
    let (sender, packets) = bounded::<Vec<u8>>(64);
    let send = async move || -> std::io::Result<()> {
        let mut next = packets.recv().await;
        let mut socket = TcpStream::connect(&address).await?;
        socket.set_nodelay(true)?;
        while let Ok(packet) = next {
            socket.write_all(&[&(packet.len() as u32).to_le_bytes(), &packet[..]].concat()).await?;
            next = packets.recv().await;
        }
        Ok(())
    };
    smol::spawn(async move { while send().await.is_err() {} }).detach();
    sender
}

async fn read(mut socket: TcpStream, packets: Sender<Vec<u8>>) -> Option<()> {
    loop {
        let mut length = [0; 4];
        socket.read_exact(&mut length).await.ok()?;
        let mut packet = vec![0; u32::from_le_bytes(length).min(16 << 20) as usize];
        socket.read_exact(&mut packet).await.ok()?;
        packets.send(packet).await.ok()?;
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [data, address, nodes @ ..] = &arguments[..] else { return Err("too few arguments".into()) };
    let (counter, node) = Builder::<Counter, WithoutIo>::new(address, data).cluster(nodes).start()?;
    let (packets, incoming) = bounded(64);
    let _node = smol::spawn(drive(node, incoming));
    smol::block_on(async {
        let listener = TcpListener::bind(address).await?;
        let add = async move { println!("{:?}", counter.ready().await.and(counter.command(1).await)) };
        smol::spawn(add).detach();
        loop {
            smol::spawn(read(listener.accept().await?.0, packets.clone())).detach();
        }
    })
}
