//! Claims about fixed members that lose their data.

use quorate::cluster::Loss;
use quorate_node::{MemoryDisk, StartError, StopReason};

use super::{ONE, TWO, add_one, bind, node, run_with_timeout, total};

#[test]
fn emptied_disk_or_old_copy_stops_the_node_for_good() {
    let ((first, first_address), (second, second_address)) = (bind(), bind());
    let addresses = [(ONE, first_address), (TWO, second_address)];
    let one = node(ONE, &[TWO]).peers(addresses.clone()).listener(first);
    let one = one.start(MemoryDisk::default().open()).expect("the node starts");
    let start = |disk: &MemoryDisk| {
        let listener = second.try_clone().expect("a descriptor");
        node(TWO, &[ONE]).peers(addresses.clone()).listener(listener).start(disk.open())
    };
    let disk = MemoryDisk::default();
    let add_once = || {
        let two = start(&disk).expect("the node starts");
        let sum = add_one(two.handle());
        run_with_timeout("kill", || two.kill());
        sum
    };
    assert_eq!(add_once(), 1);
    let old_copy = disk.copy();
    assert_eq!(add_once(), 2);

    for lost in [MemoryDisk::default(), old_copy] {
        let two = start(&lost).expect("its own disk does not show the loss");
        let reason = run_with_timeout("stop", move || two.handle().stopped());
        assert!(matches!(reason, StopReason::DataLost(Loss::Outdated { known_to: ONE })), "{reason:?}");
        let again = start(&lost);
        assert!(matches!(again, Err(StartError::DataLost(Loss::Outdated { known_to: ONE }))), "{again:?}");
    }
    assert_eq!((add_once(), total(one.handle(), TWO)), (3, 3), "the node returns with its latest data");
}
