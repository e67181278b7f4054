//! Fuzzes any machine of the simulator, including whole nodes and the server.

use crate::worlds::simulate;

/// The first byte chooses a machine, by its position in `quorate-sim --list`.
pub fn run(bytes: &[u8]) {
    let Some((&position, decisions)) = bytes.split_first() else { return };
    let machines = Vec::from_iter(quorate_server_sim::machines());
    simulate("worlds", machines[usize::from(position) % machines.len()], decisions);
}
