//! Scenarios of a node that stays behind the others, although nothing fails.

use super::scenarios::{RESIGNATION_MICROS, none_in_doubt};
use super::{Cluster, Path, SECOND};
use crate::checks::application::Checkable;
use crate::nodes::{Delay, Program};
use crate::{Check, ensure};
use std::rc::Rc;

const SLOW_SYNC_MICROS: u64 = 30_000;

impl<S: Checkable> Cluster<S> {
    /// A node with the slowest disk never has all committed entries. Later reads do not hold up earlier ones.
    pub(super) async fn try_steady_reads(self: &Rc<Self>) -> Check {
        let (at, until) = (self.any_host(), self.now() + SECOND);
        self.host(at).slow_disk = Delay { micros: SLOW_SYNC_MICROS, until };
        while self.now() < until {
            self.send_commands((at + 1) % self.hosts.len(), 1)?;
            let (this, node, began) = (Rc::clone(self), self.running(at)?, self.now());
            self.spawn(async move {
                let (answer, took) = (this.read(at, &node).await?, this.now() - began);
                ensure(took < SECOND * 9 / 10, "a read waits only for earlier commands", || {
                    format!("n{} takes {took} us for {answer:?}", at + 1)
                })
            });
            self.tasks.sleep(SLOW_SYNC_MICROS / 3).await;
        }
        Ok(())
    }

    /// The application of a node needs several timeouts for the commands of another one. The node accepts no
    /// command that it cannot answer in time, and does not lead.
    pub(super) async fn try_long_backlog(self: &Rc<Self>) -> Check {
        const COMMANDS: u64 = 120;
        self.tasks.sleep(RESIGNATION_MICROS).await;
        let Some(at) = self.leader().filter(|_| self.hosts.len() >= 3) else { return Ok(()) };
        let (node, timeout) = (self.running(at)?, self.settings.timeout_micros);
        // An entry takes two calls.
        let micros = 5 * timeout / (2 * COMMANDS);
        self.host(at).slow_application = Delay { micros, until: self.now() + 4 * timeout };
        drop(self.command(at, &node).await?);
        self.send_commands((at + 1) % self.hosts.len(), COMMANDS as usize)?;
        self.tasks.sleep(timeout / 2).await;
        let answers = self.send_commands(at, 3)?;
        self.tasks.sleep(3 * timeout).await;
        let status = node.status();
        ensure(!status.is_leader, "a leader whose application is far behind hands over", || {
            status.to_string()
        })?;
        if answers.borrow().iter().any(Result::is_err) {
            self.reach(Path::FarBehind);
        }
        none_in_doubt(&answers, 3, "overload is refused before it has an effect")
    }
}
