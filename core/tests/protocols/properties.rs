//! Properties of pure functions and collections, for arbitrary input.

use quorate::codec::{self, FrameHeader, Malformed};
use quorate::lock_service::{Name, Ttl};
use quorate::space::{Fixed, Heap, List, Window};
use quorate::{Batch, ClusterId, NodeId, Space};
use quorate_support::quickcheck;
use std::collections::VecDeque;
use std::time::Duration;

const CAPACITY: usize = 6;
type Lists<S> = <S as Space>::Items<u8, CAPACITY>;
type Windows<S> = <S as Space>::Queue<u8, CAPACITY>;

fn header(cluster: u64, from: u64, to: u64) -> FrameHeader {
    FrameHeader { cluster: ClusterId::new(cluster), from: NodeId::new(from), to: NodeId::new(to) }
}

fn encoded_frame(header: FrameHeader, body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    codec::encode_frame(&mut frame, header, |frame| codec::Sink::put(frame, body))
        .expect("a vector is never full");
    frame
}

quickcheck! {
    fn frame_decodes_only_for_its_recipient(cluster: u64, from: u64, to: u64, body: Vec<u8>) -> bool {
        let header = header(cluster, from, to);
        let frame = encoded_frame(header, &body);
        let (foreign, other) = (ClusterId::new(!cluster), NodeId::new(!to));
        frame.len() == body.len() + codec::FRAME_OVERHEAD
            && codec::decode_frame(&frame, header.cluster, header.to) == Ok((header.from, &body[..]))
            && codec::decode_frame(&frame, foreign, header.to) == Err(Malformed::Cluster(header.cluster))
            && codec::decode_frame(&frame, header.cluster, other) == Err(Malformed::Recipient(header.to))
    }

    fn changed_frame_byte_fails_the_checksum(body: Vec<u8>, at: usize, change: u8) -> bool {
        let header = header(1, 2, 3);
        let mut frame = encoded_frame(header, &body);
        let at = at % frame.len();
        frame[at] ^= change.max(1);
        codec::decode_frame(&frame, header.cluster, header.to) == Err(Malformed::Checksum)
    }

    fn decode_returns_exactly_what_was_encoded(
        number: u64,
        text: String,
        maybe: Option<u16>,
        rest: Vec<u8>
    ) -> bool {
        let item = (number, text, maybe);
        let mut bytes = Vec::new();
        codec::encode(&item, &mut bytes).expect("a vector is never full");
        let mut count = codec::ByteCounter::default();
        codec::encode(&item, &mut count).expect("a counter is never full");
        let all = [&bytes[..], &rest].concat();
        let mut input = &all[..];
        let taken = codec::decode::<(u64, String, Option<u16>)>(&mut input);
        count.0 == bytes.len()
            && taken.as_ref() == Ok(&item)
            && input == rest
            && codec::decode_exact(&bytes) == Ok(item)
            && codec::decode_exact::<(u64, String, Option<u16>)>(&bytes[..bytes.len() - 1]).is_err()
    }

    fn encoded_batch_equals_the_original(items: Vec<u32>, stop: usize, rest: Vec<u8>) -> bool {
        let mut bytes = Vec::new();
        codec::encode_batch(&Batch::from_slice(&items), &mut bytes).expect("a vector is never full");
        bytes.extend(&rest);
        let mut input = &bytes[..];
        let encoded = codec::decode_batch::<u32>(&mut input).expect("a valid batch");
        let until_stopped = |batch: &Batch<'_, u32>| {
            let mut taken = Vec::new();
            let ended = batch.try_for_each_owned(|item| {
                taken.push(item);
                if taken.len() > stop { Err(item) } else { Ok(()) }
            });
            (taken, ended)
        };
        let mut shown = Vec::new();
        encoded.for_each(|item| shown.push(*item));
        let lent = Batch::from_slice(&items);
        input == rest
            && shown == items
            && encoded.len() == items.len()
            && encoded.is_empty() == items.is_empty()
            && until_stopped(&encoded) == until_stopped(&lent)
            && until_stopped(&lent).0 == items[..items.len().min(stop.saturating_add(1))]
    }

    fn list_behaves_like_a_bounded_vec(steps: Vec<(u8, u8)>) -> bool {
        list_matches_model::<Fixed<1, 1>>(&steps) && list_matches_model::<Heap<1, 1>>(&steps)
    }

    fn window_behaves_like_a_bounded_deque(steps: Vec<(u8, u8)>) -> bool {
        window_matches_model::<Fixed<1, 1>>(&steps) && window_matches_model::<Heap<1, 1>>(&steps)
    }

    fn lock_name_keeps_its_bytes_up_to_the_limit(bytes: Vec<u8>, long: bool) -> bool {
        let bytes = if long { bytes.repeat(3) } else { bytes };
        let Some(name) = <Name>::new(&bytes) else { return bytes.len() > <Name>::LONGEST };
        let mut encoded = Vec::new();
        codec::encode(&name, &mut encoded).expect("a vector is never full");
        bytes.len() <= <Name>::LONGEST && *name == bytes[..] && codec::decode_exact(&encoded) == Ok(name)
    }

    fn decoding_a_too_long_lock_name_fails(bytes: Vec<u8>) -> bool {
        let bytes = [&[7; <Name>::LONGEST][..], &bytes].concat();
        let mut encoded = Vec::new();
        codec::encode(&bytes, &mut encoded).expect("a vector is never full");
        codec::decode_exact::<Name>(&encoded).is_ok() == (bytes.len() == <Name>::LONGEST)
    }

    fn ttl_is_within_its_limits_however_it_is_created(micros: u64, shift: u8) -> bool {
        let micros = micros >> (shift % 64);
        let within = (1_000..=86_400_000_000).contains(&micros);
        let ttl = Ttl::new(Duration::from_micros(micros));
        let mut encoded = Vec::new();
        codec::encode(&micros, &mut encoded).expect("a vector is never full");
        ttl.is_some() == within
            && codec::decode_exact(&encoded).ok() == ttl
            && ttl
                .is_none_or(|ttl| ttl.duration() == Duration::from_micros(micros) && u64::from(ttl) == micros)
    }
}

/// Applies random steps to a list and to its model. Each step has a kind and a number, which serves as
/// position and item.
fn list_matches_model<S: Space>(steps: &[(u8, u8)]) -> bool {
    let (mut list, mut model) = (Lists::<S>::default(), Vec::new());
    steps.iter().all(|&(what, item)| {
        let (full, at) = (model.len() == CAPACITY, usize::from(item) % (CAPACITY + 2));
        let alike = match what % 8 {
            0..=2 => {
                model.extend((!full).then_some(item));
                list.push(item) == if full { Err(item) } else { Ok(()) }
            }
            3 | 4 => {
                if !full {
                    model.insert(at.min(model.len()), item);
                }
                list.insert(at, item) == if full { Err(item) } else { Ok(()) }
            }
            5 | 6 => list.remove(at) == (at < model.len()).then(|| model.remove(at)),
            _ => {
                list.clear();
                model.clear();
                true
            }
        };
        alike && list[..] == model && Lists::<S>::from_items(model.iter().copied())[..] == model
    })
}

fn window_matches_model<S: Space>(steps: &[(u8, u8)]) -> bool {
    let (mut window, mut model) = (Windows::<S>::default(), VecDeque::new());
    steps.iter().all(|&(what, item)| {
        let (full, at) = (model.len() == CAPACITY, usize::from(item) % (CAPACITY + 2));
        let alike = match what % 8 {
            0..=3 => {
                model.extend((!full).then_some(item));
                window.push_back(item) == if full { Err(item) } else { Ok(()) }
            }
            4 | 5 => window.pop_front() == model.pop_front(),
            6 => {
                window.truncate(at);
                model.truncate(at);
                true
            }
            _ => {
                window.get_mut(at).map(|found| *found = item) == model.get_mut(at).map(|found| *found = item)
            }
        };
        let joined = |(front, back): (&[u8], &[u8])| [front, back].concat();
        let inside =
            |to: usize| model.iter().skip(at).take(to.saturating_sub(at)).copied().collect::<Vec<_>>();
        alike
            && (window.len(), window.is_empty()) == (model.len(), model.is_empty())
            && window.get(at) == model.get(at)
            && model == joined(window.as_slices())
            && (0..CAPACITY + 2).all(|to| joined(window.range(at, to)) == inside(to))
    })
}
