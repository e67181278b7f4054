//! The fuzz target that a user would write without `quorate-sim`: two copies, snapshots and the invariants.

use crate::{Service, Tool, Trial};
use arbitrary::Unstructured;
use quorate::{CommandIndex, EntryMeta, Timestamp, WallTime};
use std::time::Duration;

/// The plain target, with one input.
#[derive(Debug)]
pub struct Plain<'b>(pub &'b [u8]);

impl Tool for Plain<'_> {
    fn run<S: Service>(self) {
        let mut input = Unstructured::new(self.0);
        let mut copies = [S::default(), S::default()];
        let mut entry = EntryMeta::new(CommandIndex::default(), Timestamp::default());
        entry.wall_time = WallTime::from_unix(Duration::from_secs(1_893_456_000));

        while !input.is_empty() {
            let Ok((gap_millis, restarts)) = input.arbitrary::<(u32, bool)>() else { return };
            let Ok(command) = Trial::command::<S>(&mut input) else { return };
            let gap = Duration::from_millis(gap_millis.into());
            entry.index = entry.index.next();
            entry.time = entry.time.after(gap);
            entry.wall_time = entry.wall_time.after(gap);

            let [one, other] = copies.each_mut().map(|copy| {
                copy.tick(entry);
                let reply = copy.apply(entry, &command);
                assert!(copy.is_valid(), "failed: {}", Trial::invariant::<S>());
                format!("{:?}", (reply, copy.take_events()))
            });
            assert_eq!(one, other);

            if restarts {
                let mut snapshot = Vec::new();
                copies[1].encode(S::VERSION, &mut snapshot).expect("a vector grows");
                copies[1] = S::decode(S::VERSION, &snapshot).expect("the snapshot decodes");
            }
        }
        assert_eq!(format!("{:?}", copies[0]), format!("{:?}", copies[1]));
    }
}
