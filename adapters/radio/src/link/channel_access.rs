//! Medium access: random backoff, slots for replies, and the duty cycle.

use super::config::{Backoff, DutyCycle, LinkConfig, to_micros};
use quorate::Rng;

/// The largest exponent of a backoff.
pub(crate) const MAX_EXPONENT: u8 = 16;
/// The followers in the largest cluster.
const MAX_OVERHEARD_REPLIES: u32 = 9;
/// Overheard frames for whose replies a queued frame waits.
const MAX_DEFERRALS: u8 = 8;

/// Decides when the next frame may be sent. Times are microseconds.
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
    /// The end of the last frame of this node, and of the slots for its replies.
    reserved_until: u64,
    /// The last time at which a reply can still use the slot of this node.
    own_slot_until: u64,
    reply_micros: u32,
    /// At least 1, so that time passes even with a radio that takes none.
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

    /// A message was queued, and the queue was empty before.
    pub fn on_queued(&mut self, now: u64) {
        if now < self.own_slot_until {
            return;
        }
        // Rule radio.air.random: A node waits for a random time before it sends, so that two nodes rarely
        // collide.
        self.next_attempt = self.next_attempt.max(self.after_backoff(self.end_of_replies(now, 0)));
    }

    /// A heartbeat was queued. It does not wait at random, because sleeping followers wake up for it.
    pub fn on_heartbeat(&mut self, now: u64) {
        self.next_attempt = self.reserved_until.max(now);
    }

    /// A message for several nodes was received, of which `rank` reply before this one.
    pub fn on_shared_message(&mut self, now: u64, rank: u32) {
        // Rule radio.air.slots: Each receiver of a frame replies in a slot of its own. The first one is left
        // empty for their writes to flash.
        self.next_attempt = after(now, self.reply_micros.saturating_mul(rank + 1));
        self.own_slot_until = after(self.next_attempt, self.reply_micros / 4);
    }

    /// A frame for other nodes has ended, of which `replies` have a slot.
    pub fn on_overheard(&mut self, now: u64, replies: u32, has_queued: bool) {
        // Rule radio.air.deferrals: Forged headers do not keep a client off the channel.
        if self.deferrals == MAX_DEFERRALS {
            return;
        }
        let end = self.end_of_replies(now, replies.min(MAX_OVERHEARD_REPLIES));
        // Rule radio.air.reserved: A client leaves the slots of members free.
        if self.next_attempt < end {
            self.deferrals += u8::from(has_queued && replies > 0);
            self.next_attempt = self.after_backoff(end);
        }
    }

    /// Returns true if the duty cycle lets a first frame with this airtime through.
    pub fn fits_budget(&self, airtime: u32) -> bool {
        self.budget.earliest_send(airtime) == 0
    }

    /// Returns true if a frame with up to this airtime may be sent now. If not, `next_attempt` has the time
    /// of the next try.
    pub fn may_send(&mut self, now: u64, max_airtime: u32) -> bool {
        let earliest = self.budget.earliest_send(max_airtime);
        if earliest > now {
            self.next_attempt = earliest;
        }
        // Rule radio.air.duty-cycle: A node keeps to its duty cycle.
        earliest <= now
    }

    /// A frame was sent, which has ended at `end`. `replies` nodes have a slot after it.
    pub fn on_sent(&mut self, end: u64, airtime: u32, replies: u32) {
        self.budget.spend(end, airtime);
        (self.exponent, self.deferrals) = (self.min_exponent, 0);
        // Rule radio.air.gap: The next frame waits for the end of this one, and for its replies.
        self.reserved_until = self.end_of_replies(end, replies);
        self.next_attempt = self.after_backoff(self.reserved_until);
    }

    /// Another node is sending, or the radio failed.
    pub fn on_busy(&mut self, now: u64) {
        // Rule radio.air.backoff: Waits grow while the channel is busy.
        self.exponent = self.exponent.saturating_add(1).min(self.max_exponent);
        self.next_attempt = self.after_backoff(after(now, self.slot_micros.max(1)));
    }

    /// The time at which the replies to a frame have ended, and all radios listen again.
    fn end_of_replies(&self, end: u64, replies: u32) -> u64 {
        let slots = if replies == 0 { 0 } else { replies + 1 };
        after(end, self.reply_micros.saturating_mul(slots).saturating_add(self.turnaround_micros))
    }

    #[inline(never)]
    fn after_backoff(&mut self, time: u64) -> u64 {
        let bound = self.slot_micros.saturating_mul(1 << self.exponent.min(MAX_EXPONENT));
        after(time, self.rng.below(bound.into()) as u32)
    }
}

/// Not inlined, because each saturating addition of 64 bits takes many instructions on a small chip.
#[inline(never)]
pub(crate) const fn after(time: u64, micros: u32) -> u64 {
    time.saturating_add(micros as u64)
}

/// The budget of the duty cycle: a token bucket that holds 1/8 of the airtime that a period allows and
/// refills at 8/9 of the average rate. A full bucket and its refill over any period stay within the limit of
/// the period.
///
/// It is stored as the time when the bucket will be full (the generic cell rate algorithm, ITU-T I.371). That
/// takes one number and no division.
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

    fn earliest_send(&self, airtime: u32) -> u64 {
        self.refilled(self.full_at, airtime).saturating_sub(self.capacity_micros)
    }

    fn spend(&mut self, now: u64, airtime: u32) {
        self.full_at = self.refilled(self.full_at.max(now), airtime);
    }

    /// The end of a refill of this airtime, rounded up.
    #[inline(never)]
    fn refilled(&self, from: u64, airtime: u32) -> u64 {
        from.saturating_add((u64::from(airtime) * u64::from(self.refill_cost) + 0xFF) >> 8)
    }
}

fn refill_cost(duty: DutyCycle) -> u32 {
    match duty.permille {
        // Rule radio.air.budget: The duty cycle includes the budget that a node starts with.
        // 256 x 1000 x 9/8
        share @ 1..1000 => 288_000_u32.div_ceil(share.into()),
        _ => 0,
    }
}

fn capacity_micros(duty: DutyCycle) -> u64 {
    to_micros(duty.period) >> 3
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Phy;
    use core::time::Duration;
    use quickcheck::quickcheck;
    use quorate::{ClusterId, NodeId};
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
            let mut air = channel(duty);
            let (mut rng, mut now) = (Rng::new(seed), 0);
            let mut sent = Vec::new();
            for pause in idle.iter().copied().chain(core::iter::repeat_n(0, 200)) {
                now = (now + u64::from(pause) * 1_000).max(air.next_attempt());
                let airtime = rng.below(5_000) as u32 + 1;
                if air.may_send(now, 5_000) {
                    air.on_sent(now + u64::from(airtime), airtime, 0);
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
    fn exhausted_duty_cycle_defers_frames_until_refilled() {
        let mut air = channel(DutyCycle { permille: 10, period: Duration::from_secs(3600) });
        let (mut now, mut airtime) = (0, 0);
        while air.may_send(now, 10_000) {
            air.on_sent(now + 10_000, 10_000, 0);
            airtime += 10_000;
            now = air.next_attempt();
        }
        // Almost 1/8 of 36 s can be sent at once.
        assert!((3_900_000..=4_500_000).contains(&airtime), "{airtime}");
        assert!(
            air.next_attempt() > now && air.next_attempt() < now + 2_000_000,
            "{}",
            air.next_attempt() - now
        );
        assert!(air.may_send(air.next_attempt(), 10_000));
    }

    #[test]
    fn backoff_grows_up_to_its_maximum() {
        let mut air = channel(DutyCycle::UNLIMITED);
        let slot = u64::from(air.slot_micros);
        let mut longest = 0;
        for _ in 0..200 {
            air.on_busy(0);
            longest = longest.max(air.next_attempt());
            assert!(air.next_attempt() <= slot * 129 && air.next_attempt() >= slot);
        }
        assert!(longest > slot * 64, "{longest}");
        air.on_sent(500, 500, 0);
        assert!((1_500..1_500 + slot * 8).contains(&air.next_attempt()));
    }

    #[test]
    fn overheard_frame_reserves_the_slots_of_its_replies() {
        let mut air = channel(DutyCycle::UNLIMITED);
        air.on_overheard(0, 6, false);
        air.on_queued(0);
        assert!(air.next_attempt() > 7 * u64::from(air.reply_micros));
    }

    #[test]
    fn backoff_seldom_collides_between_nodes() {
        let config = LinkConfig::new(ClusterId::new(1), NodeId::new(1), 1, Phy::IEEE_802_15_4);
        let collides = |seed| {
            let waits = [seed, seed + 1].map(|seed| {
                let mut air = ChannelAccess::new(&config, seed);
                air.on_queued(0);
                air.next_attempt()
            });
            waits[0].abs_diff(waits[1]) < 320
        };
        let collisions = (0..1000).filter(|&seed| collides(seed)).count();
        assert!(collisions < 300, "{collisions}"); // of 8 slots, the same one or a part of its neighbours
    }
}
