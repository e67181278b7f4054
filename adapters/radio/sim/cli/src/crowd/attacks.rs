//! Scenarios in which recorded frames must have no effect.

use super::{Checked, SECOND, Site, ensure};
use quorate::{NodeId, codec};
use quorate_embassy::Membership;
use quorate_radio_sim::World;

/// The kinds of frames, as in `docs/internals/reference/radio-format.md`.
const REQUEST: u8 = 2;
const RESPONSE: u8 = 4;
const CLAIM: u8 = 6;

impl Site {
    /// A client is invited, and then hears nothing. Its frames come back after it has lost its session, and
    /// after it was erased and has a new one.
    pub(super) fn hold_commands(&mut self) -> Checked {
        let (client, others) = (self.clients[0], self.clients[1..].to_vec());
        let mut frames = self.record(|site| {
            site.send_command(client);
            site.set_deaf(client, true);
            site.wait(SECOND / 5);
        });
        frames.retain(|frame| matches!(header(frame), Some((REQUEST | RESPONSE, ..))));
        others.iter().take(15).for_each(|&at| self.command(at));
        self.wait(2 * SECOND);
        self.set_deaf(client, false);
        self.replay(
            frames.iter().filter(|frame| matches!(header(frame), Some((REQUEST, ..)))).cloned().collect(),
        );
        self.wait(SECOND / 2);
        self.keep_busy(&others[..2]);
        self.wait(SECOND * 5 / 2);
        self.cluster.world.power_off(World::INTERFERENCE);
        for _ in 0..2 {
            self.cluster.erase(client);
            self.boot(&[client]);
            self.serve(&[client])?;
        }
        self.replay(frames);
        self.wait(SECOND / 2);
        Ok(())
    }

    /// Two commands of a client are jammed. The leader gets the earlier one while the later one is not
    /// committed.
    pub(super) fn reverse_commands(&mut self) -> Checked {
        let (client, mut frames) = (self.any_client(), Vec::new());
        for _ in 0..2 {
            frames.insert(0, self.send_command(client));
            self.cluster.world.set_jammed(client, true);
            self.boot(&[client]);
            self.cluster.world.set_jammed(client, false);
        }
        let [leader, ..] = self.roles()?;
        self.set_deaf(leader, true);
        self.replay(frames);
        self.wait(SECOND / 10);
        self.set_deaf(leader, false);
        Ok(())
    }

    /// The frames are counted as dropped, and cause no write and no election.
    pub(super) fn replay_to_idle(&mut self) -> Checked {
        // A command that was given up may still take effect once, until other boards have taken all sessions.
        self.take_sessions()?;
        self.set_loss(0.0);
        self.wait(SECOND);
        let rebooted = self.below(4);
        self.boot(&self.voters.clone()[..rebooted]);
        self.end_scenario()?;
        self.wait(SECOND);
        let dropped =
            |site: &Self| site.total(|it| (it.link.dropped.replayed + it.link.dropped.not_admitted).into());
        let (flash, before, recording) = (self.flash(), dropped(self), self.recording(0));
        let mut frames = Vec::new();
        for kind in (0..=CLAIM).cycle().take(300) {
            let later = &recording[self.below(recording.len())..];
            frames.extend(later.iter().find(|frame| frame[0] >> 3 & 7 == kind).cloned());
        }
        self.replay(frames);
        self.wait(3 * SECOND);

        self.set_loss(self.loss);
        ensure(flash == self.flash(), "a voter has written to its flash")?;
        ensure(dropped(self) > before, "no frame was counted as dropped")
    }

    /// A voter hears again how it has met a leader after an earlier boot, or after this one.
    pub(super) fn replay_to_lone(&mut self) -> Checked {
        let ([leader, lone, other], frames) = self.prepare_follower(|site, lone| {
            let frames = site.record(|site| {
                site.boot(&[lone]);
                site.wait(SECOND);
            });
            // The frames that it has lost would merely be late, until it has had a later one.
            site.wait_until(10 * SECOND, "the voter knows a leader", |site| site.leader_of(lone).is_some())?;
            Ok(frames)
        })?;
        [leader, other].into_iter().for_each(|at| self.cluster.power_off(at));
        self.replay(frames.clone());
        self.expect_no_leader(lone)?;
        self.cluster.world.power_off(World::INTERFERENCE);
        self.boot(&[lone]);
        self.wait(SECOND);
        let flash = self.flash();
        self.replay(frames);
        self.expect_no_leader(lone)?;
        ensure(flash == self.flash(), "a recorded claim has caused a write")?;
        self.boot(&[leader, other]);
        Ok(())
    }

    /// A follower is jammed, and gets what it has missed only after the others have failed.
    pub(super) fn hold_heartbeats(&mut self) -> Checked {
        let [leader, lone, other] = self.roles()?;
        self.cluster.world.set_jammed(lone, true);
        let mut frames = self.record(|site| site.wait(2 * SECOND));
        let id = self.cluster.boards[leader].config.id.get();
        frames.retain(|frame| header(frame).is_some_and(|(_, from, _)| from == id));
        [leader, other].into_iter().for_each(|at| self.cluster.power_off(at));
        self.cluster.world.set_jammed(lone, false);
        self.replay(frames.iter().flat_map(|frame| vec![frame.clone(); 4]).collect());
        self.expect_no_leader(lone)?;
        self.boot(&[leader, other]);
        Ok(())
    }

    /// Not even the last frame that a follower has accepted keeps its leader alive.
    pub(super) fn repeat_heartbeats(&mut self) -> Checked {
        let ([leader, lone, other], mut frames) =
            self.prepare_follower(|site, _| Ok(site.record(|site| site.wait(SECOND / 2))))?;
        let id = self.cluster.boards[leader].config.id.get();
        frames.retain(|frame| header(frame).is_some_and(|(_, from, _)| from == id));
        [leader, other].into_iter().for_each(|at| self.cluster.power_off(at));
        self.replay(frames);
        // A frame that the follower has lost is merely late.
        self.wait(SECOND);
        self.expect_no_leader(lone)?;
        self.boot(&[leader, other]);
        Ok(())
    }

    /// A spare board asks to replace a voter, is jammed and taken away. Its requests change nothing at a
    /// new leader, nor after another board has replaced a voter among busy clients.
    pub(super) fn hold_join(&mut self) -> Checked {
        let spare = self.add_replacement(9, 1);
        let frames = self.record(|site| {
            let channel = site.cluster.world.channel.clone();
            site.cluster
                .world
                .run_until(SECOND, || header(&channel.borrow().last_frame).is_some_and(|it| it.1 == 9));
            // Its next write is the answer that its ID is new.
            let flash = site.cluster.boards[spare].flash.clone();
            let cells = flash.0.borrow().cells.clone();
            site.cluster.world.run_until(5 * SECOND, || flash.0.borrow().cells != cells);
            site.cluster.world.set_partition(spare, 1);
            site.wait(SECOND / 2);
        });
        self.cluster.power_off(spare);
        self.boot(&self.voters.clone());
        self.expect_no_entry(frames.clone())?;
        self.cluster.power_off(2);
        self.keep_busy(&self.clients.clone());
        let new = self.add_replacement(4, 3);
        self.voters[2] = new;
        self.wait_until(60 * SECOND, "the replacement votes", |site| {
            site.cluster.status(new).is_some_and(|it| it.is_voter)
        })?;
        self.wait(2 * SECOND);
        self.expect_no_entry(frames)
    }

    /// Runs `prepare` for the first follower of the roles. Lost frames can cause an election meanwhile, so
    /// this starts again unless that voter then follows the same leader.
    fn prepare_follower<T>(
        &mut self,
        prepare: impl Fn(&mut Self, usize) -> Checked<T>,
    ) -> Checked<([usize; 3], T)> {
        for _ in 0..5 {
            let roles @ [leader, follower, _] = self.roles()?;
            let prepared = prepare(self, follower)?;
            if self.leader_of(follower) == Some(self.cluster.boards[leader].config.id) {
                return Ok((roles, prepared));
            }
        }
        Err("a follower keeps losing its leader".into())
    }

    fn leader_of(&self, at: usize) -> Option<NodeId> {
        self.cluster.status(at)?.raft.leader
    }

    /// Starts a command on a client, and returns its frame while that is being sent.
    fn send_command(&mut self, client: usize) -> Vec<u8> {
        self.command(client);
        let (channel, id) = (self.cluster.world.channel.clone(), self.cluster.boards[client].config.id.get());
        channel.borrow_mut().last_frame.clear();
        let is_command =
            || header(&channel.borrow().last_frame).is_some_and(|(_, from, to)| from == id && to != 0);
        self.cluster.world.run_until(SECOND, is_command);
        channel.borrow().last_frame.clone()
    }

    fn expect_no_entry(&mut self, frames: Vec<Vec<u8>>) -> Checked {
        self.set_loss(0.0);
        self.end_scenario()?;
        self.wait(SECOND);
        let entries = self.total(|status| status.raft.last.get());
        self.replay(frames);
        self.wait(SECOND);
        self.set_loss(self.loss);
        ensure(entries == self.total(|status| status.raft.last.get()), "the log has grown")
    }

    fn add_replacement(&mut self, id: u64, replaces: u64) -> usize {
        let at = self.cluster.add(id, Some(Membership::Replaces(replaces)));
        self.cluster.boards[at].config.key = self.cluster.boards[0].config.key.clone();
        self.cluster.boot(at);
        at
    }

    /// After its election timeout, a voter follows nobody and writes nothing.
    fn expect_no_leader(&mut self, at: usize) -> Checked {
        self.wait(SECOND);
        let flash = self.flash();
        for _ in 0..20 {
            self.wait(SECOND / 20);
            let status = self.cluster.status(at).ok_or("the voter has stopped")?;
            ensure(status.raft.leader.is_none(), "the voter follows a leader that is off")?;
        }
        ensure(flash == self.flash(), "the voter has written to its flash")
    }

    fn flash(&self) -> Vec<Vec<u8>> {
        self.voters.iter().map(|&at| self.cluster.boards[at].flash.0.borrow().cells.clone()).collect()
    }

    /// Without loss, an idle cluster has no reason of its own to write.
    fn set_loss(&mut self, loss: f64) {
        self.cluster.world.channel.borrow_mut().medium.conditions_mut().loss = loss;
    }
}

/// The kind, the sender and the receivers of a frame, which are not encrypted.
fn header(mut frame: &[u8]) -> Option<(u8, u64, u64)> {
    let (flags, [_cluster, from, to]) = codec::decode::<(u8, [u64; 3])>(&mut frame).ok()?;
    Some((flags >> 3 & 7, from, to))
}
