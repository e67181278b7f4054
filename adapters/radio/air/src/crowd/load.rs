//! Scenes in which the cluster has to go on serving.

use super::{Checked, KEY, SECOND, Site, ensure};
use quorate_embassy::{CommandError, Key};
use std::time::Duration;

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
        ensure(rate > 14.0 - 35.0 * self.loss, format!("only {rate:.1} commands in a second"))?;
        ensure(of_voter >= replies / 10, format!("a voter has had {of_voter} of {replies} replies"))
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

    /// Lets clients other than the first take all sessions.
    pub(super) fn take_sessions(&mut self) -> Checked {
        for at in self.clients.clone().into_iter().skip(1).take(14) {
            self.serve(&[at])?;
            self.busy.borrow_mut().clear();
        }
        Ok(())
    }

    /// The procedure of the guide. One client misses it, and is refused only at its end.
    pub(super) fn replace_key(&mut self) -> Checked {
        if self.cluster.boards[0].config.key.is_none() {
            return Ok(());
        }
        let (new, witness, missed) = (Key::new([8; 32]), self.clients[0], self.clients[1]);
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
        let dropped = |site: &Self| site.total(|status| status.link.dropped.other_key.into());
        let (first, before) = (self.commands.borrow().results.len(), dropped(self));
        self.command(missed);
        self.wait(SECOND);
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
