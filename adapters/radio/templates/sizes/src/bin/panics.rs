//! The lock service with the locations of all panics, which `adapters/radio/templates/sizes/sizes.py` lists.
#![no_std]
#![no_main]

use core::hint::black_box;
use cortex_m_rt::entry;
use quorate::Unrestored;
use quorate::codec;
use quorate::lock_service::Command;
use quorate::replicated::Request;
use quorate::{Instant, Machine, NodeId};
use quorate_sizes::drive;
use quorate_sizes::machines::{LockNode, settings};

#[entry]
fn main() -> ! {
    let mut memory = Unrestored::<LockNode>::new(&settings(NodeId::new(1)), Instant::default());
    drive::run_forever(&mut memory, |node, now| {
        if let Ok(command) = codec::decode_exact::<Command<32>>(black_box(&[])) {
            black_box(node.request(now, Request::Command(command)).is_ok());
        }
    })
}

#[panic_handler]
fn on_panic(info: &core::panic::PanicInfo<'_>) -> ! {
    // Keeps the location in the image.
    if let Some(location) = info.location() {
        black_box((location.file().len(), location.line()));
    }
    cortex_m::asm::udf()
}
