//! Scenarios in which the cluster has to continue to serve.

use super::{Checked, KEY, SECOND, Site, ensure};
use quorate_embassy::{CommandError, Key};
use std::time::Duration;

/// Its frames have the same hint as those of [`KEY`], so only their tags differ.
const SIMILAR_KEY: Key = Key::new([222; 32]);
const COMMAND_TIMEOUT_MICROS: u64 = 5_000_000;

/// Bytes of a short frame on the channel: 8 of the PHY, 22 of header and message, and a checksum of 4.
const PLAIN_FRAME_BYTES: f64 = 34.0;
/// With a key, its hint and a tag of 16 bytes replace the checksum.
const AUTHENTICATED_FRAME_BYTES: f64 = PLAIN_FRAME_BYTES - 4.0 + 17.0;

impl Site {
    /// Each board is served with one write, a voter more often than a client, and few commands stay in doubt.
    pub(super) fn rush(&mut self) -> Checked {
        let [leader, follower, _] = self.roles()?;
        let last = |site: &Self| site.cluster.status(leader).map_or(0, |status| status.raft.last.get());
        let (first, entries, began) =
            (self.commands.borrow().results.len(), last(self), self.cluster.world.now());
        self.keep_busy(&[follower]);
        self.serve(&self.clients.clone())?;
        let (results, entries) = (self.commands.borrow().results[first..].to_vec(), last(self) - entries);
        let replies = results.iter().filter(|(_, result)| result.is_ok()).count();
        let in_doubt = results.iter().filter(|(_, result)| *result == Err(CommandError::TimedOut)).count();
        let rate = replies as f64 / self.cluster.world.now().since(began).as_secs_f64();
        let of_voter = self.replies(follower, first);
        ensure(in_doubt <= 2 + replies / 50, format!("{in_doubt} commands are in doubt, {replies} are not"))?;
        ensure(
            entries as usize <= replies + in_doubt + 12,
            format!("{entries} entries for {replies} replies"),
        )?;
        ensure(rate > self.min_rate(), format!("only {rate:.1} commands in a second"))?;
        ensure(of_voter >= replies / 10, format!("a voter has had {of_voter} of {replies} replies"))
    }

    /// The fewest commands that busy boards have to complete in a second.
    ///
    /// The channel limits them, and all their frames are short. So the rate falls as a key makes each frame
    /// longer.
    fn min_rate(&self) -> f64 {
        let has_key = self.cluster.boards[0].config.key.is_some();
        let frame_bytes = if has_key { AUTHENTICATED_FRAME_BYTES } else { PLAIN_FRAME_BYTES };
        (20.0 - 50.0 * self.loss) * PLAIN_FRAME_BYTES / frame_bytes
    }

    /// The attacker repeats the last frames of the leader.
    pub(super) fn fail_over(&mut self) -> Checked<Duration> {
        self.keep_busy(&self.clients.clone());
        let frames = self.record(|site| site.wait(SECOND));
        let [leader, ..] = self.roles()?;
        self.cluster.power_off(leader);
        self.replay(frames);
        let took = self.elect()?;
        self.boot(&[leader]);
        Ok(took)
    }

    /// A leader loses its term and a command, which nobody repeats. Without a reset, it serves in a later
    /// term.
    pub(super) fn lead_again(&mut self) -> Checked {
        let ([former, ..], client) = (self.roles()?, self.clients[0]);
        [former, client].into_iter().for_each(|at| self.cluster.world.set_partition(at, 1));
        self.command(client);
        self.wait(2 * SECOND);
        self.boot(&[client]);
        [former, client].into_iter().for_each(|at| self.cluster.world.set_partition(at, 0));
        for _ in 0..6 {
            self.wait(SECOND);
            let [leader, ..] = self.roles()?;
            if leader == former {
                break;
            }
            self.boot(&[leader]);
        }
        self.serve(&self.clients.clone()[1..6])
    }

    pub(super) fn power_cut(&mut self) -> Checked {
        self.keep_busy(&self.clients.clone());
        let frames = self.record(|site| site.wait(SECOND / 2));
        self.boot(&self.boards());
        self.replay(frames);
        self.elect()?;
        self.serve(&self.voters.clone())
    }

    fn elect(&mut self) -> Checked<Duration> {
        let (_, took) = self.cluster.wait_for_leader().ok_or("there is no leader")?;
        ensure(took < SECOND.mul_f64(2.0 + 20.0 * self.loss), format!("a leader only after {took:?}"))?;
        Ok(took)
    }

    pub(super) fn relay(&mut self) -> Checked {
        let ([leader, ..], client) = (self.roles()?, self.any_client());
        let paths = [(leader, client), (client, leader)];
        paths.iter().for_each(|&(from, to)| self.cluster.world.set_cut(from, to, true));
        self.serve(&[client])?;
        paths.iter().for_each(|&(from, to)| self.cluster.world.set_cut(from, to, false));
        Ok(())
    }

    /// The first command after the pause succeeds, although the sessions have changed hands.
    pub(super) fn pause(&mut self) -> Checked {
        let (first, client) = (self.commands.borrow().results.len(), self.clients[0]);
        self.command(client);
        self.wait_until(10 * SECOND, "the client has a reply", |site| site.replies(client, first) == 1)?;
        self.take_sessions()?;
        self.command(client);
        self.wait_until(10 * SECOND, "the client has a second reply", |site| site.replies(client, first) == 2)
    }

    /// The next command follows at once, and gets its own reply.
    pub(super) fn cancel(&mut self) -> Checked {
        let [leader, follower, _] = self.roles()?;
        for at in [leader, follower, self.any_client()] {
            let times = (0..20).map(|_| self.cluster.world.rng.below(40_000)).collect();
            self.cancel_after(at, times);
            self.wait(SECOND);
        }
        self.serve(&self.voters.clone())
    }

    /// No client is heard. Some are sending at that moment, so their tasks see the timeout before the next
    /// command.
    pub(super) fn cancel_at_timeout(&mut self) -> Checked {
        const COMMANDS: usize = 4;
        let first = self.commands.borrow().results.len();
        for at in self.clients.clone() {
            self.cluster.world.set_partition(at, at as u8);
            self.cancel_after(at, vec![COMMAND_TIMEOUT_MICROS - 10; COMMANDS]);
        }
        self.wait(Duration::from_micros(COMMAND_TIMEOUT_MICROS) * (COMMANDS as u32 - 1) + SECOND);
        self.clients.iter().for_each(|&at| self.cluster.world.set_partition(at, 0));
        let results = &self.commands.borrow().results[first..];
        let has_ended = results.iter().any(|((board, _), _)| self.clients.contains(&usize::from(*board)));
        ensure(!has_ended, "a command has ended before its timeout")
    }

    /// Lets clients other than the first take all sessions.
    pub(super) fn take_sessions(&mut self) -> Checked {
        for at in self.clients.clone().into_iter().skip(1).take(14) {
            self.serve(&[at])?;
            self.busy.borrow_mut().clear();
        }
        Ok(())
    }

    /// The three steps of `docs/boards/guides/keys.md`. One client misses them, and is refused afterwards.
    pub(super) fn replace_key(&mut self) -> Checked {
        if self.cluster.boards[0].config.key.is_none() {
            return Ok(());
        }
        let (is_similar, witness, missed) = (self.below(2) == 0, self.clients[0], self.clients[1]);
        let new = if is_similar { SIMILAR_KEY } else { Key::new([9; 32]) };
        for keys in [(KEY, Some(new.clone())), (new.clone(), Some(KEY)), (new.clone(), None)] {
            let mut boards = [&self.voters[..], &[witness]].concat();
            while !boards.is_empty() {
                let at = boards.swap_remove(self.below(boards.len()));
                let config = &mut self.cluster.boards[at].config;
                (config.key, config.second_key) = (Some(keys.0.clone()), keys.1.clone());
                self.boot(&[at]);
                self.serve(&[witness, at])?;
            }
        }
        let dropped = |site: &Self| {
            site.total(|it| {
                if is_similar { it.link.dropped.forged } else { it.link.dropped.other_key }.into()
            })
        };
        let (first, before) = (self.commands.borrow().results.len(), dropped(self));
        self.command(missed);
        // In a crowd, a client may back off for more than a second before its first frame.
        self.wait(self.cluster.timeouts().request());
        self.cluster.boards.iter_mut().for_each(|board| board.config.key = Some(new.clone()));
        ensure(self.replies(missed, first) == 0 && dropped(self) > before, "the old key is accepted")
    }

    /// Clients are reset, erased, and miss responses, while the attacker repeats what they have sent.
    pub(super) fn churn(&mut self) -> Checked {
        self.keep_busy(&self.clients.clone());
        for _ in 0..6 {
            let (reset, erased, deaf) =
                (self.any_client(), self.any_client(), [(); 8].map(|()| self.any_client()));
            self.cluster.erase(erased);
            self.boot(&[reset, erased]);
            deaf.iter().for_each(|&at| self.set_deaf(at, true));
            let frames = self.record(|site| site.wait(SECOND * 3 / 4));
            deaf.iter().for_each(|&at| self.set_deaf(at, false));
            self.replay(frames);
        }
        Ok(())
    }
}
