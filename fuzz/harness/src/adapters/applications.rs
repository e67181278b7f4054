//! Fuzzes the applications of the server and of boards, as [`frame`] and [`record`] fuzz those of core.

mod generate;

use crate::record::applications::run_application;
use crate::tape::Tape;
use crate::{frame, record};
use quorate::Replicated;
use quorate_kv::keyspace::Keyspace;
use quorate_radio::WithLocks;

/// The application of the server, with smaller limits.
type Service = quorate_kv::service::Service<2_000, 4, 3, 4>;
type ServiceNode = Replicated<Service, frame::Space, 4, 4>;

/// The first byte selects the application and the kind of input.
pub fn run(bytes: &[u8]) {
    let mut tape = Tape::new(bytes);
    match tape.byte() % 11 {
        what @ 0..=3 => frame::run_machine::<ServiceNode>(what, tape),
        4 => record::arbitrary_records::<ServiceNode>(tape),
        5 => record::consistent_records::<ServiceNode>(tape),
        6 => record::unrelated_records::<ServiceNode>(tape),
        7 => record::application_state::<Keyspace<2_000>>(tape),
        8 => record::application_state::<Service>(tape),
        9 => run_application::<Service>(tape),
        _ => run_application::<WithLocks<record::LockTable>>(tape),
    }
}
