//! The network: directed links with their own faults, partitions, and frames in flight.

use crate::world::coverage::{Coverage, Fault};
use crate::world::event_queue::{EventQueue, SimEvent};
use crate::world::faults::{MicrosRange, NetworkFaults, PartsPerMillion};
use crate::world::replay::Harm;
use crate::world::rng::SimRng;
use quorate::codec::FRAME_OVERHEAD;

/// Bytes of a frame before its message. The checksum follows it.
const HEADER_BYTES: usize = FRAME_OVERHEAD - size_of::<u32>();

/// A link that loses more frames than this is not intact.
const MAX_INTACT_LOSS: PartsPerMillion = 1_000;
/// Nor is one that holds fewer frames than this.
const MIN_INTACT_FRAMES: u32 = 1_000;

/// A late duplicate is at most about this late.
const MAX_LATENESS_MICROS: u64 = 4_000_000;

/// A frame in flight. Its buffer is reused after the arrival.
#[derive(Debug, Default)]
pub(crate) struct NetworkFrame {
    pub(crate) from: u8,
    /// The node at which the frame arrives. A misdelivered frame is addressed to another one.
    pub(crate) to: u8,
    link: u16,
    /// Its number in a trace. Copies have the same one.
    pub(crate) number: u32,
    pub(crate) bytes: Vec<u8>,
    /// True if the network changed the bytes.
    pub(crate) damaged: bool,
    pub(crate) is_urgent: bool,
}

#[derive(Debug)]
struct NetworkLink {
    faults: NetworkFaults,
    is_cut: bool,
    /// Frames held until the link is released. `None` if the link is not clogged.
    held: Option<Vec<u32>>,
    in_flight: u32,
    /// The last arrival on the ordinary connection, and on the one for urgent messages.
    last_arrival_micros: [u64; 2],
    /// The time at which the link has transmitted all frames so far.
    idle_at_micros: u64,
    /// Until this time, each frame takes this much longer.
    detour: (u64, u64),
    size_limit: SizeLimit,
    /// The last frame that was not urgent, if the link makes late duplicates: its time, number and bytes.
    last_ordinary: (u64, u32, Vec<u8>),
}

/// The loss of large messages that are not urgent, as on a path with a wrong MTU.
#[derive(Clone, Copy, Debug, Default)]
struct SizeLimit {
    until_micros: u64,
    max_bytes: usize,
    /// The ordinary connection retransmits a lost frame for ever, so nothing passes after it.
    is_blocked: bool,
}

/// The fate of a sent frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Lost,
    Delivered,
    Duplicated,
    DuplicatedLate,
    Damaged,
    Misdelivered,
    OtherCluster,
}

impl Fate {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Delivered => "delivered",
            Self::Duplicated | Self::DuplicatedLate => "duplicated",
            Self::Damaged | Self::OtherCluster => "damaged",
            Self::Misdelivered => "misdelivered",
        }
    }

    /// Continues a sentence about the message.
    const fn effect(self) -> &'static str {
        match self {
            Self::Lost => "is lost",
            Self::Delivered => "arrives",
            Self::Duplicated => "is duplicated",
            Self::DuplicatedLate => "is duplicated, and the copy arrives much later",
            Self::Damaged => "is damaged on its way",
            Self::OtherCluster => "gets the ID of another cluster",
            Self::Misdelivered => "is duplicated, and the copy goes to a random node",
        }
    }
}

/// The loss of all messages that begin with the same bytes as a sample. The first bytes of a message are its
/// kind and its group, so the loss stops one part of a protocol while the others continue.
#[derive(Debug, Default)]
struct SelectiveLoss {
    until_micros: u64,
    prefix_len: usize,
    /// `None` until the next message is sent, which is the sample.
    prefix: Option<Vec<u8>>,
}

/// All links and the frames in flight.
#[derive(Debug)]
pub(crate) struct Network {
    nodes: usize,
    links: Vec<NetworkLink>,
    frames: Vec<NetworkFrame>,
    free: Vec<u32>,
    selective_loss: SelectiveLoss,
    /// The number of the last frame that was sent.
    pub(crate) last_number: u32,
}

impl Network {
    /// Creates a link for each pair of nodes, with random probabilities up to those in `faults`.
    pub(crate) fn new(nodes: usize, faults: &NetworkFaults, rng: &mut SimRng) -> Self {
        let links = (0..nodes * nodes).map(|_| NetworkLink {
            faults: random_share(faults, rng),
            is_cut: false,
            held: None,
            in_flight: 0,
            last_arrival_micros: [0; 2],
            idle_at_micros: 0,
            detour: (0, 0),
            size_limit: SizeLimit::default(),
            last_ordinary: (0, 0, Vec::new()),
        });
        Self {
            nodes,
            links: links.collect(),
            frames: Vec::new(),
            free: Vec::new(),
            selective_loss: SelectiveLoss::default(),
            last_number: 0,
        }
    }

    const fn link(&self, from: usize, to: usize) -> usize {
        from * self.nodes + to
    }

    /// Selects the fate of a frame before it is encoded.
    pub(crate) fn fate(&self, from: usize, to: usize, rng: &mut SimRng, coverage: &mut Coverage) -> Fate {
        let link = &self.links[self.link(from, to)];
        let frame = self.last_number;
        if link.is_cut && !rng.spares(frame) {
            coverage.hit(Fault::CutOff as usize);
            return Fate::Lost;
        }
        if link.in_flight >= link.faults.max_in_flight
            && rng.strikes(from, Harm::Message(frame, "is lost on a congested link"))
        {
            coverage.hit(Fault::Overflowed as usize);
            return Fate::Lost;
        }
        let fate = link.faults.draw_fate(rng);
        if fate == Fate::Delivered || !rng.strikes(from, Harm::Message(frame, fate.effect())) {
            return Fate::Delivered;
        }
        match fate {
            Fate::Lost => coverage.hit(Fault::Dropped as usize),
            Fate::Duplicated => coverage.hit(Fault::Duplicated as usize),
            Fate::DuplicatedLate => coverage.hit(Fault::DuplicatedLate as usize),
            Fate::Delivered | Fate::Damaged | Fate::Misdelivered | Fate::OtherCluster => {}
        }
        fate
    }

    /// Allocates a frame with an empty buffer.
    pub(crate) fn allocate_frame(&mut self, from: usize, to: usize) -> u32 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.frames.push(NetworkFrame::default());
            self.frames.len() as u32 - 1
        });
        let link = self.link(from, to) as u16;
        let frame = &mut self.frames[index as usize];
        (frame.from, frame.to, frame.link, frame.damaged) = (from as u8, to as u8, link, false);
        frame.number = self.last_number;
        frame.bytes.clear();
        index
    }

    pub(crate) fn frame(&mut self, index: u32) -> &mut NetworkFrame {
        &mut self.frames[index as usize]
    }

    /// Loses all messages that share their first `prefix_len` bytes with the next one.
    pub(crate) fn lose_selectively(&mut self, prefix_len: usize, until_micros: u64) {
        self.selective_loss = SelectiveLoss { until_micros, prefix_len, prefix: None };
    }

    /// Returns true if the selective loss applies to an encoded frame.
    pub(crate) fn is_selected(&mut self, index: u32, now_micros: u64) -> bool {
        let SelectiveLoss { until_micros, prefix_len, prefix } = &mut self.selective_loss;
        if now_micros >= *until_micros {
            return false;
        }
        let body = &self.frames[index as usize].bytes[HEADER_BYTES..];
        body.starts_with(prefix.get_or_insert_with(|| body.iter().copied().take(*prefix_len).collect()))
    }

    /// Frees a frame that was not scheduled.
    pub(crate) fn free_frame(&mut self, index: u32) {
        self.free.push(index);
    }

    /// Keeps an encoded frame for [`repeat`](Self::repeat).
    pub(crate) fn remember(&mut self, index: u32, now_micros: u64) {
        let frame = &self.frames[index as usize];
        let NetworkLink { faults, last_ordinary: (at, number, bytes), .. } =
            &mut self.links[usize::from(frame.link)];
        if faults.duplicate_late > 0 && !frame.is_urgent {
            (*at, *number) = (now_micros, frame.number);
            bytes.clone_from(&frame.bytes);
        }
    }

    /// Delivers a late duplicate of the frame that a link has remembered, right behind the present input.
    pub(crate) fn repeat(&mut self, from: usize, to: usize, queue: &mut EventQueue, rng: &SimRng) {
        let link = self.link(from, to);
        let (at, number, bytes) = &self.links[link].last_ordinary;
        if bytes.is_empty()
            || at + MAX_LATENESS_MICROS < queue.now_micros()
            || !rng.strikes(from, Harm::Message(*number, "arrives a second time"))
        {
            return;
        }
        let (number, bytes) = (*number, bytes.clone());
        let index = self.allocate_frame(from, to);
        let frame = self.frame(index);
        (frame.number, frame.bytes, frame.is_urgent) = (number, bytes, false);
        self.links[link].in_flight += 1;
        queue.schedule_after(1, SimEvent::Arrival { frame: index });
    }

    /// Loses the large messages of a node.
    pub(crate) fn limit_size(&mut self, from: usize, max_bytes: usize, until_micros: u64) {
        for link in self.links.iter_mut().skip(from * self.nodes).take(self.nodes) {
            link.size_limit = SizeLimit { until_micros, max_bytes, is_blocked: false };
        }
    }

    /// Frees an encoded frame if the size limit of its link applies to it. Returns whether it does.
    pub(crate) fn drop_if_too_large(&mut self, index: u32, now_micros: u64) -> bool {
        let frame = &self.frames[index as usize];
        let NetworkLink { size_limit: limit, faults, .. } = &mut self.links[usize::from(frame.link)];
        let is_large = frame.bytes.len() > FRAME_OVERHEAD + limit.max_bytes;
        let is_lost = now_micros < limit.until_micros && !frame.is_urgent && (is_large || limit.is_blocked);
        if is_lost {
            limit.is_blocked = faults.has_urgent_connection;
            self.free.push(index);
        }
        is_lost
    }

    /// Delays all frames from and to a node.
    pub(crate) fn move_away(&mut self, node: usize, extra_micros: u64, until_micros: u64) {
        for other in 0..self.nodes {
            for link in [self.link(node, other), self.link(other, node)] {
                self.links[link].detour = (until_micros, extra_micros);
            }
        }
    }

    /// For each link without a lasting fault: the end of its other faults, and the last arrival of a frame.
    pub(crate) fn link_conditions(&self) -> impl Iterator<Item = Option<(u64, u64)>> {
        self.links.iter().map(|link| {
            let NetworkFaults { drop, corrupt, other_cluster, duplicate_late, .. } = link.faults;
            let is_reliable = drop + corrupt + other_cluster <= MAX_INTACT_LOSS && duplicate_late == 0;
            let is_wide =
                link.faults.max_in_flight >= MIN_INTACT_FRAMES && link.faults.bytes_per_second.is_none();
            let ends = (link.detour.0 + link.detour.1).max(link.size_limit.until_micros);
            let drains = link.last_arrival_micros[0].max(link.last_arrival_micros[1]);
            (is_reliable && is_wide && !link.is_cut && link.held.is_none())
                .then_some((ends.max(self.selective_loss.until_micros), drains))
        })
    }

    /// Schedules the arrival of an encoded frame, with the effects of its fate.
    pub(crate) fn dispatch(
        &mut self,
        index: u32,
        fate: Fate,
        queue: &mut EventQueue,
        rng: &mut SimRng,
        coverage: &mut Coverage,
    ) {
        match fate {
            Fate::Lost | Fate::Delivered | Fate::OtherCluster => {}
            Fate::Duplicated => {
                let copy = self.copy(index);
                self.schedule(copy, 0, queue, rng, coverage);
            }
            Fate::DuplicatedLate => {
                let copy = self.copy(index);
                let later = 100_000 + rng.below(MAX_LATENESS_MICROS);
                self.schedule(copy, later, queue, rng, coverage);
            }
            Fate::Damaged => self.damage(index, rng, coverage),
            Fate::Misdelivered => {
                let copy = self.copy(index);
                let to = rng.below(self.nodes as u64) as u8;
                self.frames[copy as usize].to = to;
                self.schedule(copy, 0, queue, rng, coverage);
            }
        }
        self.schedule(index, 0, queue, rng, coverage);
    }

    /// Schedules one arrival of a frame. Later frames overtake one with a delay.
    pub(crate) fn schedule(
        &mut self,
        index: u32,
        delay_micros: u64,
        queue: &mut EventQueue,
        rng: &mut SimRng,
        coverage: &mut Coverage,
    ) {
        let frame = &self.frames[index as usize];
        let link = &mut self.links[usize::from(frame.link)];
        link.in_flight += 1;
        if let Some(held) = &mut link.held {
            held.push(index);
            return;
        }
        let overtakes = frame.is_urgent && link.faults.has_urgent_connection;
        let busy_micros =
            link.faults.bytes_per_second.map_or(0, |rate| frame.bytes.len() as u64 * 1_000_000 / rate);
        link.idle_at_micros = link.idle_at_micros.max(queue.now_micros()) + busy_micros;
        let sent_at = if overtakes { queue.now_micros() + busy_micros } else { link.idle_at_micros };
        let detour_micros = if queue.now_micros() < link.detour.0 { link.detour.1 } else { 0 };
        let mut at = sent_at + link.faults.latency.draw(rng) + detour_micros + delay_micros;
        if delay_micros == 0 {
            let last_arrival_micros = &mut link.last_arrival_micros[usize::from(overtakes)];
            if at < *last_arrival_micros {
                let harm = Harm::Message(frame.number, "overtakes an earlier one");
                if link.faults.reorder && rng.strikes(frame.from.into(), harm) {
                    coverage.hit(Fault::Reordered as usize);
                } else {
                    at = *last_arrival_micros;
                }
            }
            *last_arrival_micros = at.max(*last_arrival_micros);
        }
        queue.schedule_at(at, SimEvent::Arrival { frame: index });
    }

    /// Copies a frame, which is not scheduled yet.
    pub(crate) fn copy(&mut self, index: u32) -> u32 {
        let (from, to) = (self.frames[index as usize].from, self.frames[index as usize].to);
        let copy = self.allocate_frame(from.into(), to.into());
        let mut bytes = std::mem::take(&mut self.frames[copy as usize].bytes);
        bytes.extend_from_slice(&self.frames[index as usize].bytes);
        self.frames[copy as usize].bytes = bytes;
        self.frames[copy as usize].is_urgent = self.frames[index as usize].is_urgent;
        self.frames[copy as usize].number = self.frames[index as usize].number;
        copy
    }

    fn damage(&mut self, index: u32, rng: &mut SimRng, coverage: &mut Coverage) {
        let frame = &mut self.frames[index as usize];
        frame.damaged = true;
        let len = frame.bytes.len();
        match rng.below(4) {
            0 => {
                frame.bytes.truncate(rng.below(len as u64) as usize);
                coverage.hit(Fault::Truncated as usize);
            }
            1 => {
                frame.bytes.extend_from_within(..);
                coverage.hit(Fault::Joined as usize);
            }
            _ => {
                // A 32-bit checksum detects up to three flipped bits at these lengths.
                let first = rng.below(len as u64 * 8) as usize;
                let flips = 1 + rng.below(3) as usize;
                (first..len * 8).take(flips).for_each(|bit| frame.bytes[bit / 8] ^= 1 << (bit % 8));
                coverage.hit(Fault::BitsFlipped as usize);
            }
        }
    }

    /// Takes the bytes of a frame that arrived. Return them with [`recycle_frame`](Self::recycle_frame).
    pub(crate) fn take_frame(&mut self, index: u32) -> NetworkFrame {
        let frame = std::mem::take(&mut self.frames[index as usize]);
        self.links[usize::from(frame.link)].in_flight -= 1;
        frame
    }

    pub(crate) fn recycle_frame(&mut self, index: u32, frame: NetworkFrame) {
        self.frames[index as usize] = frame;
        self.free.push(index);
    }

    /// Cuts the links for which `cut` returns true, and restores the others.
    pub(crate) fn partition(&mut self, cut: impl Fn(usize, usize) -> bool) {
        for from in 0..self.nodes {
            for to in 0..self.nodes {
                let link = self.link(from, to);
                self.links[link].is_cut = cut(from, to);
            }
        }
    }

    /// The links that are cut, by the numbers of their nodes.
    pub(crate) fn cut_links(&self) -> Vec<(u8, u8)> {
        let links = (0..self.nodes).flat_map(|from| (0..self.nodes).map(move |to| (from, to)));
        let cut = links.filter(|&(from, to)| from != to && self.links[self.link(from, to)].is_cut);
        cut.map(|(from, to)| (from as u8 + 1, to as u8 + 1)).collect()
    }

    pub(crate) fn set_cut(&mut self, from: usize, to: usize, cut: bool) {
        let link = self.link(from, to);
        self.links[link].is_cut = cut;
    }

    /// Holds all frames of a link from now on.
    pub(crate) fn clog(&mut self, from: usize, to: usize) -> u16 {
        let link = self.link(from, to);
        self.links[link].held.get_or_insert_default();
        link as u16
    }

    /// Releases all frames of a link at once.
    pub(crate) fn unclog(&mut self, link: u16, queue: &mut EventQueue) {
        for frame in self.links[usize::from(link)].held.take().unwrap_or_default() {
            queue.schedule_after(1, SimEvent::Arrival { frame });
        }
    }

    /// Ends all faults and releases all frames.
    pub(crate) fn heal(&mut self, latency: MicrosRange, queue: &mut EventQueue) {
        self.selective_loss = SelectiveLoss::default();
        for link in 0..self.links.len() {
            self.unclog(link as u16, queue);
            let link = &mut self.links[link];
            (link.is_cut, link.detour, link.size_limit) = (false, (0, 0), SizeLimit::default());
            let has_urgent_connection = link.faults.has_urgent_connection;
            link.faults = NetworkFaults { latency, has_urgent_connection, ..NetworkFaults::NONE };
        }
    }
}

/// Selects the fault probabilities of one link.
fn random_share(faults: &NetworkFaults, rng: &mut SimRng) -> NetworkFaults {
    let mut up_to = |most: PartsPerMillion| rng.below(u64::from(most) + 1) as PartsPerMillion;
    NetworkFaults {
        drop: up_to(faults.drop),
        duplicate: up_to(faults.duplicate),
        duplicate_late: up_to(faults.duplicate_late),
        corrupt: up_to(faults.corrupt),
        misdeliver: up_to(faults.misdeliver),
        other_cluster: up_to(faults.other_cluster),
        ..*faults
    }
}

impl NetworkFaults {
    fn draw_fate(&self, rng: &mut SimRng) -> Fate {
        let mut rest = rng.below(1_000_000) as PartsPerMillion;
        let probabilities = [
            (self.drop, Fate::Lost),
            (self.duplicate, Fate::Duplicated),
            (self.duplicate_late, Fate::DuplicatedLate),
            (self.corrupt, Fate::Damaged),
            (self.misdeliver, Fate::Misdelivered),
            (self.other_cluster, Fate::OtherCluster),
        ];
        for (probability, fate) in probabilities {
            match rest.checked_sub(probability) {
                Some(left) => rest = left,
                None => return fate,
            }
        }
        Fate::Delivered
    }
}
