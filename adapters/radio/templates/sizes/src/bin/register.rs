//! An image with registers: acceptor and proposer.
#![no_std]
#![no_main]

use core::hint::black_box;
use cortex_m_rt::entry;
use quorate::paxos::Update;
use quorate::paxos::register::Request;
use quorate::{Instant, Machine, NodeId, Unrestored};
use quorate_sizes::drive;
use quorate_sizes::machines::{RegisterNode, register_config};

#[entry]
fn main() -> ! {
    let mut memory = Unrestored::<RegisterNode>::new(&register_config(NodeId::new(1)), Instant::default());
    drive::run_forever(&mut memory, |node, now| {
        let change = Update::CompareAndSet { expected: black_box(1), new: black_box(2) };
        let request = Request::Change { register: black_box(0), change };
        black_box(node.request(now, black_box(request)).is_ok());
        black_box(node.request(now, Request::Get { register: black_box(0) }).is_ok());
    })
}

#[panic_handler]
fn on_panic(_: &core::panic::PanicInfo<'_>) -> ! {
    cortex_m::asm::udf()
}
