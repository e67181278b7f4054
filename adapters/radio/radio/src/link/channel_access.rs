//! Medium access: random backoff, slots for replies, and the duty cycle.

use super::config::{Backoff, DutyCycle, LinkConfig, to_micros};
use quorate::Rng;

/// The largest exponent of a backoff.
pub(crate) const MAX_EXPONENT: u8 = 16;
/// The most reply slots that an overheard frame can reserve: one for each follower of the largest cluster.
const MAX_OVERHEARD_REPLIES: u32 = 9;
/// How often a queued frame may be deferred for the replies to overheard frames.
const MAX_DEFERRALS: u8 = 8;

/// Decides when the next frame may be sent. Times are in microseconds.
pub(crate) struct ChannelAccess {
    pub rng: Rng,
    slot_micros: u32,
    min_exponent: u8,
    max_exponent: u8,
    /// The exponent of the next backoff.
    exponent: u8,
    /// Deferrals of the next frame so far, up to [`MAX_DEFERRALS`].
    deferrals: u8,
    /// The earliest time of the next frame.
    next_attempt: u64,
    /// The end of the reply slots after the last frame that this node has sent, or has a slot for.
    reserved_until: u64,
    /// The last time at which a reply can still use the slot of this node.
    own_slot_until: u64,
    /// The length of one reply slot.
    reply_micros: u32,
    /// At least 1, so that time advances between frames even if the radio turns around instantly.
    turnaround_micros: u32,
    budget: Budget,
}

impl ChannelAccess {
    pub fn new(config: &LinkConfig, seed: u64) -> Self {
        let Backoff { slot_micros, min_exponent, max_exponent } = config.backoff;
        let budget = Budget::new(config.duty_cycle);
        Self {
            rng: Rng::new(seed),
            slot_micros,
            min_exponent,
            max_exponent,
            exponent: min_exponent,
            deferrals: 0,
            next_attempt: 0,
            reserved_until: 0,
            own_slot_until: 0,
            reply_micros: config.reply_slot_micros(),
            turnaround_micros: config.phy.turnaround_micros.max(1),
            budget,
        }
    }

    pub const fn next_attempt(&self) -> u64 {
        self.next_attempt
    }

    /// Schedules the first message in an empty queue after a random backoff. If this node has a reply slot
    /// that it can still use, the message is sent in that slot instead.
    pub fn on_queued(&mut self, now: u64) {
        if self.has_slot(now) {
            return;
        }

        let after_backoff = self.after_backoff(self.end_of_replies(now, 0).max(self.reserved_until));
        // A node waits for a random time before it sends, so that two nodes rarely collide.
        self.next_attempt = self.next_attempt.max(after_backoff);
    }

    /// Schedules a heartbeat without a random backoff, because sleeping followers listen only around the
    /// expected time.
    pub fn on_heartbeat(&mut self, now: u64) {
        self.next_attempt = self.reserved_until.max(now);
    }

    /// Schedules this node's reply slot after a message for `replies` nodes, of which `rank` have a lower ID.
    /// `counter` is that of the message's last frame.
    pub fn on_shared_message(&mut self, now: u64, counter: u64, rank: u32, replies: u32) {
        // A slow sender still processes one reply while the next arrives. In a fixed order, it would never
        // hear some nodes. So all receivers rotate the order by the same random number.
        let rotation = Rng::new(counter).below(replies.into()) as u32;
        let position = (rank + rotation).checked_rem(replies).unwrap_or(0);

        // Each receiver of a frame replies in a slot of its own. The first slot stays empty, which gives the
        // receivers time to write to flash.
        self.next_attempt = after(now, self.reply_micros.saturating_mul(position + 1));
        self.own_slot_until = after(self.next_attempt, self.reply_micros / 4);

        // The channel is clear between two slots, but a frame that begins there collides with the next reply.
        self.reserved_until = self.end_of_replies(now, replies);
    }

    /// Returns true if a frame that is due now is sent in this node's reply slot.
    pub const fn has_slot(&self, now: u64) -> bool {
        now < self.own_slot_until
    }

    /// Defers sending until the replies to an overheard frame have ended. `replies` is the number of nodes
    /// with a reply slot, and `has_queued` is true if this node has a frame waiting.
    pub fn on_overheard(&mut self, now: u64, replies: u32, has_queued: bool) {
        // Forged headers do not keep a client off the channel.
        if self.deferrals == MAX_DEFERRALS {
            return;
        }

        let end = self.end_of_replies(now, replies.min(MAX_OVERHEARD_REPLIES));
        // A client does not send in the reply slots of members.
        if self.next_attempt < end {
            if has_queued && replies > 0 {
                self.deferrals += 1;
            }
            self.next_attempt = self.after_backoff(end);
        }
    }

    /// Returns true if the initial budget of the duty cycle is enough for a frame with this airtime.
    pub fn fits_budget(&self, airtime: u32) -> bool {
        self.budget.earliest_send(airtime) == 0
    }

    /// Enlarges the token bucket to 1/5 of the airtime that a period allows, for a radio with very slow
    /// frames. The refill slows from 8/9 to 4/5 of the average rate.
    pub fn enlarge_burst(&mut self) {
        self.budget.capacity_micros *= 2;
        self.budget.refill_cost += self.budget.refill_cost.div_ceil(9);
    }

    /// Returns true if a frame with up to this airtime may be sent now. If not, `next_attempt` has the time
    /// of the next try.
    pub fn may_send(&mut self, now: u64, max_airtime: u32) -> bool {
        let earliest = self.budget.earliest_send(max_airtime);
        if earliest > now {
            self.next_attempt = earliest;
        }
        earliest <= now
    }

    /// Charges a sent frame to the duty cycle, and schedules the next frame. The sent frame ends at the time
    /// `end`, and `replies` nodes have a reply slot after it. The fragments of a reply share its slot.
    pub fn on_sent(&mut self, end: u64, airtime: u32, replies: u32, has_more_fragments: bool) {
        self.budget.spend(end, airtime);
        self.exponent = self.min_exponent;
        self.deferrals = 0;

        // The next frame waits for the end of this one, and for its replies.
        let clear_at = self.end_of_replies(end, replies);
        self.reserved_until = self.reserved_until.max(clear_at);
        self.next_attempt =
            self.after_backoff(if has_more_fragments { clear_at } else { self.reserved_until });
    }

    /// Backs off exponentially, because another node is sending or the radio has failed.
    pub fn on_busy(&mut self, now: u64) {
        self.exponent = self.exponent.saturating_add(1).min(self.max_exponent);
        self.next_attempt = self.after_backoff(after(now, self.slot_micros.max(1)));
    }

    /// The time at which the replies to a frame have ended, and all radios listen again.
    fn end_of_replies(&self, end: u64, replies: u32) -> u64 {
        // One empty slot comes before the first reply.
        let slots = if replies == 0 { 0 } else { replies + 1 };
        after(end, self.reply_micros.saturating_mul(slots).saturating_add(self.turnaround_micros))
    }

    /// Adds a random backoff of less than 2^`exponent` slots to `time`.
    #[inline(never)]
    fn after_backoff(&mut self, time: u64) -> u64 {
        let bound = self.slot_micros.saturating_mul(1 << self.exponent.min(MAX_EXPONENT));
        after(time, self.rng.below(bound.into()) as u32)
    }
}

/// Adds microseconds to a time. It is not inlined, because a saturating addition of 64 bits takes many
/// instructions on a small chip.
#[inline(never)]
pub(crate) const fn after(time: u64, micros: u32) -> u64 {
    time.saturating_add(micros as u64)
}

/// The budget of the duty cycle: a token bucket that holds 1/8 of the airtime that a period allows and
/// refills at 8/9 of the average rate. A full bucket and its refill over any period stay within the limit of
/// the period.
///
/// The state is the time at which the bucket will be full (the generic cell rate algorithm, ITU-T I.371).
/// That form needs one number and no division.
struct Budget {
    /// Time to refill a microsecond of airtime, in 1/256 microseconds; 0 means no limit.
    refill_cost: u32,
    /// Time to refill an empty bucket.
    capacity_micros: u64,
    /// The time when the bucket is full.
    full_at: u64,
}

impl Budget {
    fn new(duty: DutyCycle) -> Self {
        Self { refill_cost: refill_cost(duty), capacity_micros: capacity_micros(duty), full_at: 0 }
    }

    /// The earliest time at which the token bucket holds enough for a frame with this airtime.
    fn earliest_send(&self, airtime: u32) -> u64 {
        self.refilled(self.full_at, airtime).saturating_sub(self.capacity_micros)
    }

    fn spend(&mut self, now: u64, airtime: u32) {
        self.full_at = self.refilled(self.full_at.max(now), airtime);
    }

    /// The time at which a refill of `airtime` ends if it starts at `from`, rounded up.
    #[inline(never)]
    fn refilled(&self, from: u64, airtime: u32) -> u64 {
        from.saturating_add((u64::from(airtime) * u64::from(self.refill_cost) + 0xFF) >> 8)
    }
}

/// The time to refill one microsecond of airtime, in 1/256 microseconds. Zero if the duty cycle has no limit.
fn refill_cost(duty: DutyCycle) -> u32 {
    match duty.permille {
        // The constant is 256 x 1000 x 9/8. The factor 9/8 slows the refill to make up for a full bucket.
        share @ 1..1000 => 288_000_u32.div_ceil(share.into()),
        _ => 0,
    }
}

/// The time to refill an empty token bucket: an eighth of the period.
fn capacity_micros(duty: DutyCycle) -> u64 {
    to_micros(duty.period) >> 3
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Phy;
    use core::time::Duration;
    use quorate::{ClusterId, NodeId};
    use quorate_support::properties::quickcheck;
    use std::vec::Vec;

    fn channel(duty: DutyCycle) -> ChannelAccess {
        let mut config = LinkConfig::new(ClusterId::new(1), NodeId::new(1), 1, Phy::SUB_GHZ_50K);
        config.duty_cycle = duty;
        ChannelAccess::new(&config, 7)
    }

    #[test]
    fn duty_cycle_holds_in_every_period() {
        fn property(seed: u64, permille: u16, period: u16, idle: Vec<u16>) -> bool {
            let duty = DutyCycle {
                permille: permille % 999 + 1,
                period: Duration::from_millis(u64::from(period) + 60_000),
            };
            let mut access = channel(duty);
            let mut rng = Rng::new(seed);
            let mut now = 0;
            let mut sent = Vec::new();
            for pause in idle.iter().copied().chain(core::iter::repeat_n(0, 200)) {
                now = (now + u64::from(pause) * 1_000).max(access.next_attempt());
                let airtime = rng.below(5_000) as u32 + 1;
                if access.may_send(now, 5_000) {
                    access.on_sent(now + u64::from(airtime), airtime, 0, false);
                    sent.push((now, u64::from(airtime)));
                }
            }

            let period = to_micros(duty.period);
            let allowed = period * u64::from(duty.permille) / 1000;
            sent.iter().all(|&(start, _)| {
                let within = sent.iter().filter(|&&(at, _)| at >= start && at < start + period);
                within.map(|&(_, airtime)| airtime).sum::<u64>() <= allowed
            })
        }
        quickcheck(property as fn(u64, u16, u16, Vec<u16>) -> bool);
    }

    #[test]
    fn duty_cycle_holds_with_an_enlarged_burst() {
        let mut access = channel(DutyCycle { permille: 10, period: Duration::from_secs(3600) });
        access.enlarge_burst();

        let mut airtime = 0;
        while access.next_attempt() < 3_600_000_000 {
            let now = access.next_attempt();
            if access.may_send(now, 1_000_000) {
                access.on_sent(now + 1_000_000, 1_000_000, 0, false);
                airtime += 1_000_000;
            }
        }
        assert!((35_000_000..=36_000_000).contains(&airtime), "{airtime}");
    }

    #[test]
    fn exhausted_duty_cycle_defers_frames_until_refilled() {
        let mut access = channel(DutyCycle { permille: 10, period: Duration::from_secs(3600) });
        let mut now = 0;
        let mut airtime = 0;
        while access.may_send(now, 10_000) {
            access.on_sent(now + 10_000, 10_000, 0, false);
            airtime += 10_000;
            now = access.next_attempt();
        }

        // Almost 1/8 of 36 s can be sent at once.
        assert!((3_900_000..=4_500_000).contains(&airtime), "{airtime}");
        assert!(
            access.next_attempt() > now && access.next_attempt() < now + 2_000_000,
            "{}",
            access.next_attempt() - now
        );
        assert!(access.may_send(access.next_attempt(), 10_000));
    }

    #[test]
    fn backoff_grows_up_to_its_maximum() {
        let mut access = channel(DutyCycle::UNLIMITED);
        let slot = u64::from(access.slot_micros);
        let mut longest = 0;
        for _ in 0..200 {
            access.on_busy(0);
            longest = longest.max(access.next_attempt());
            assert!(access.next_attempt() <= slot * 129 && access.next_attempt() >= slot);
        }
        assert!(longest > slot * 64, "{longest}");

        access.on_sent(500, 500, 0, false);
        assert!((1_500..1_500 + slot * 8).contains(&access.next_attempt()));
    }

    #[test]
    fn overheard_frame_reserves_the_slots_of_its_replies() {
        let mut access = channel(DutyCycle::UNLIMITED);
        access.on_overheard(0, 6, false);
        access.on_queued(0);
        assert!(access.next_attempt() > 7 * u64::from(access.reply_micros));
    }

    #[test]
    fn member_sends_only_its_reply_until_the_last_slot_has_ended() {
        let mut access = channel(DutyCycle::UNLIMITED);
        let slot = u64::from(access.reply_micros);
        let counter = (0..100).find(|&counter| Rng::new(counter).below(6) == 0).unwrap();
        access.on_shared_message(0, counter, 0, 6);
        access.on_queued(0);
        assert_eq!(access.next_attempt(), slot);

        let has_more_fragments = true;
        access.on_sent(slot + 500, 500, 0, has_more_fragments);
        assert!(access.next_attempt() < 7 * slot);

        access.on_sent(2 * slot, 500, 0, !has_more_fragments);
        assert!(access.next_attempt() > 7 * slot);
    }

    #[test]
    fn each_member_gets_the_first_slot_whatever_the_step_of_the_counter() {
        let mut access = channel(DutyCycle::UNLIMITED);
        for (step, rank) in (1..=12).flat_map(|step| (0..4).map(move |rank| (step, rank))) {
            let is_first = |heartbeat: u64| {
                access.on_shared_message(0, heartbeat * step, rank, 4);
                access.next_attempt() == u64::from(access.reply_micros)
            };
            assert!((0..30).any(is_first), "step {step}, rank {rank}");
        }
    }

    #[test]
    fn backoff_seldom_collides_between_nodes() {
        let config = LinkConfig::new(ClusterId::new(1), NodeId::new(1), 1, Phy::IEEE_802_15_4);
        let collides = |seed| {
            let waits = [seed, seed + 1].map(|seed| {
                let mut access = ChannelAccess::new(&config, seed);
                access.on_queued(0);
                access.next_attempt()
            });
            waits[0].abs_diff(waits[1]) < 320
        };
        let collisions = (0..1000).filter(|&seed| collides(seed)).count();
        // Two frames collide if they start less than one of the 8 backoff slots apart.
        assert!(collisions < 300, "{collisions}");
    }
}
