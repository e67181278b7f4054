//! Sorted sets: distinct members, ordered by a score.

use super::{
    NamedRecords, Page, PageRequest, Record, Records, count, format_float, is_keyword, parse_count,
    parse_float, parse_integer, positions, value, values,
};
use crate::keyspace::limits::{REPLY_BYTES, REPLY_VALUE_BYTES};
use crate::keyspace::{Blob, OperationError, OperationReply};
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::ops::{Bound, Range, RangeBounds};
use serde::{Deserialize, Serialize};

/// A command on a sorted set, with its arguments in the Redis protocol.
///
/// A *range* is `first last [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`, as for `ZRANGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortedSetCommand {
    /// `[NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]`: sets scores. Returns the number of new
    /// members. With `CH`, returns the number of new or changed members, and with `INCR` the new score.
    Add,
    /// `increment member`: adds to the score of a member. Returns the new score.
    Increment,
    /// `member [member ...]`: removes members. Returns the number of removed members.
    Remove,
    /// Returns the number of members.
    Length,
    /// `member`: returns the score of the member.
    Score,
    /// `member`: returns the position of the member in the order of scores.
    Rank,
    /// Returns the members in a range, each followed by its score if `WITHSCORES` is given.
    Range,
    /// Returns the number of members in a range.
    Count,
    /// Removes the members in a range. Returns the number of removed members.
    RemoveRange,
    /// `[count]`: removes and returns the members with the lowest scores, each followed by its score.
    PopMin,
}

/// The members of a sorted set, each with its score as a little-endian `f64`. The members are stored twice:
/// sorted by name, and sorted by score.
#[derive(Clone, Debug, Default)]
pub(in crate::keyspace) struct SortedSet {
    members: NamedRecords<2>,
    /// Sorted by score. Members with equal scores are sorted by name.
    by_score: Records<2>,
}

/// A member and its score.
type Element<'a> = (&'a [u8], f64);

fn element([member, score]: Record<'_, 2>) -> Element<'_> {
    (member, score.try_into().map(f64::from_le_bytes).unwrap_or_default())
}

fn is_before((member, score): Element<'_>, (other, other_score): Element<'_>) -> bool {
    score < other_score || (score == other_score && member < other)
}

/// Sorts records by score. The sort is stable, so equal scores stay in the order of their names.
fn sort_by_score(records: &mut [Record<'_, 2>]) {
    // No score is NaN.
    let score = |record: &Record<'_, 2>| element(*record).1;
    records.sort_by(|left, right| score(left).partial_cmp(&score(right)).unwrap_or(Ordering::Equal));
}

impl SortedSet {
    pub(in crate::keyspace) fn decode(encoded: &[u8]) -> Option<Self> {
        let members = NamedRecords::decode(encoded)?;
        let is_valid = |[_, score]: Record<'_, 2>| {
            score.try_into().is_ok_and(|score| !f64::from_le_bytes(score).is_nan())
        };
        if !members.by_name().iter().all(is_valid) {
            return None;
        }

        let mut records: Vec<_> = members.by_name().iter().collect();
        sort_by_score(&mut records);
        let by_score = records.into_iter().collect();
        Some(Self { members, by_score })
    }

    pub(in crate::keyspace) fn parts(&self) -> Records<1> {
        self.members.by_name().parts()
    }

    pub(in crate::keyspace) fn scan(&self, request: PageRequest<'_>) -> Result<Page, OperationError> {
        let mut page = self.members.scan(request)?;
        sort_by_score(&mut page.elements);
        Ok(page.map(|record| {
            let (member, score) = element(record);
            (member.into(), Some(format_float(score)))
        }))
    }

    pub(super) fn execute(
        &mut self,
        command: SortedSetCommand,
        arguments: &[Blob],
    ) -> Result<OperationReply, OperationError> {
        let len = self.by_score.len();
        let score = |member: &Blob| self.score(member).map(format_float);

        Ok(match (command, arguments) {
            (SortedSetCommand::Add, arguments) => {
                let (options, pairs) = AddOptions::parse(arguments);
                self.add(options, pairs)?
            }
            (SortedSetCommand::Increment, arguments @ [_, _]) => {
                self.add(AddOptions { increments: true, ..AddOptions::default() }, arguments)?
            }
            (SortedSetCommand::Remove, members) => {
                count(self.remove_members(members.iter().map(|member| &**member)))
            }
            (SortedSetCommand::Length, []) => count(len),
            (SortedSetCommand::Score, [member]) => OperationReply::Value(score(member)),
            (SortedSetCommand::Rank, [member]) => match self.score(member) {
                Some(score) => count(self.rank((member, score))),
                None => value(None),
            },
            (SortedSetCommand::Range, arguments) => {
                let range = RangeOptions::parse(arguments)?;
                let selected = range.select(self)?;
                if range.with_scores {
                    with_scores(&selected)?
                } else {
                    values(selected.into_iter().map(|(member, _)| member))?
                }
            }
            (SortedSetCommand::Count, arguments) => count(RangeOptions::parse(arguments)?.count(self)?),
            (SortedSetCommand::RemoveRange, arguments) => {
                count(self.remove_range(&RangeOptions::parse(arguments)?)?)
            }
            (SortedSetCommand::PopMin, [] | [_]) => {
                let number = arguments.first().map_or(Ok(1), |number| parse_count(number))?.min(len);
                let reply = with_scores(&elements(&self.by_score, 0..number)?)?;
                self.remove_positions(0..number);
                reply
            }
            (
                SortedSetCommand::Increment
                | SortedSetCommand::Length
                | SortedSetCommand::Score
                | SortedSetCommand::Rank
                | SortedSetCommand::PopMin,
                _,
            ) => return Err(OperationError::Syntax),
        })
    }

    fn score(&self, member: &[u8]) -> Option<f64> {
        self.members.get(member).map(|record| element(record).1)
    }

    /// The number of elements that precede `target` in the order of scores.
    fn rank(&self, target: Element<'_>) -> usize {
        self.by_score.partition_point(|record| is_before(element(record), target))
    }

    fn insert(&mut self, member: &[u8], score: f64) {
        if let Some(old_score) = self.score(member) {
            let old_rank = self.rank((member, old_score));
            self.by_score.remove(old_rank..old_rank + 1);
        }

        let encoded = score.to_le_bytes();
        let record = [member, &encoded];
        let new_rank = self.rank((member, score));
        self.by_score.splice(new_rank..new_rank, [record]);
        self.members.put(record);
    }

    /// Removes a member. Returns true if the member existed.
    fn remove(&mut self, member: &[u8]) -> bool {
        let Some(score) = self.score(member) else { return false };
        let rank = self.rank((member, score));
        self.by_score.remove(rank..rank + 1);
        self.members.remove(member)
    }

    /// Removes members. Returns how many of them existed.
    fn remove_members<'m>(&mut self, members: impl Iterator<Item = &'m [u8]>) -> usize {
        let mut removed = 0;
        for member in members {
            if self.remove(member) {
                removed += 1;
            }
        }
        removed
    }

    /// Removes the elements at these positions in the order of scores.
    fn remove_positions(&mut self, range: Range<usize>) {
        let element_at = |position| self.by_score.get(position).map(element);
        let Some(first) = element_at(range.start) else { return };
        let Some(last) = element_at(range.end.saturating_sub(1)) else { return };

        if self.by_score.prefers_rebuild(range.len()) {
            self.members
                .retain(|_, record| is_before(element(record), first) || is_before(last, element(record)));
        } else {
            for [member, _] in self.by_score.range(range.clone()) {
                self.members.remove(member);
            }
        }
        self.by_score.remove(range);
    }

    /// Removes the elements that `options` selects. Returns the number of removed elements.
    fn remove_range(&mut self, options: &RangeOptions<'_>) -> Result<usize, OperationError> {
        Ok(match options.find(self)? {
            Selection::Positions(range) => {
                let len = range.len();
                self.remove_positions(range);
                len
            }
            Selection::Names(_) => {
                let copy = self.clone();
                let selected = options.select(&copy)?;
                self.remove_members(selected.into_iter().map(|(member, _)| member))
            }
        })
    }

    /// Executes `ZADD`. `arguments` are pairs of a score and a member.
    fn add(&mut self, options: AddOptions, arguments: &[Blob]) -> Result<OperationReply, OperationError> {
        let (pairs @ [_, ..], []) = arguments.as_chunks() else { return Err(OperationError::Syntax) };
        if options.is_contradictory() || (options.increments && pairs.len() > 1) {
            return Err(OperationError::Syntax);
        }

        let mut added = 0;
        let mut changed = 0;
        let mut last_score = None;
        for [score, member] in pairs {
            let old_score = self.score(member);
            let mut score = parse_float(score)?;
            if options.increments {
                score += old_score.unwrap_or_default();
            }
            if score.is_nan() {
                return Err(OperationError::NotAFloat);
            }
            if !options.allow(old_score, score) {
                continue;
            }

            self.insert(member, score);
            if old_score.is_none() {
                added += 1;
            }
            if old_score != Some(score) {
                changed += 1;
            }
            last_score = Some(format_float(score));
        }

        Ok(match options {
            AddOptions { increments: true, .. } => OperationReply::Value(last_score),
            AddOptions { counts_changes: true, .. } => count(changed),
            AddOptions { .. } => count(added),
        })
    }
}

/// The elements at these positions. Fails if they are too many for a reply.
fn elements(by_score: &Records<2>, range: Range<usize>) -> Result<Vec<Element<'_>>, OperationError> {
    if range.len() > REPLY_BYTES / REPLY_VALUE_BYTES {
        return Err(OperationError::ReplyTooLarge);
    }
    Ok(by_score.range(range).map(element).collect())
}

/// A reply in which each member is followed by its score. Fails if the members are too large for a reply.
fn with_scores(elements: &[Element<'_>]) -> Result<OperationReply, OperationError> {
    if elements.iter().map(|(member, _)| member.len()).sum::<usize>() > REPLY_BYTES {
        return Err(OperationError::ReplyTooLarge);
    }
    let pairs =
        elements.iter().flat_map(|(member, score)| [Some((*member).into()), Some(format_float(*score))]);
    Ok(OperationReply::Values(pairs.collect()))
}

#[derive(Clone, Copy, Default)]
struct AddOptions {
    if_absent: bool,
    if_present: bool,
    if_greater: bool,
    if_less: bool,
    counts_changes: bool,
    increments: bool,
}

impl AddOptions {
    fn parse(mut arguments: &[Blob]) -> (Self, &[Blob]) {
        let mut options = Self::default();
        while let [option, rest @ ..] = arguments {
            let flags = [
                ("nx", &mut options.if_absent),
                ("xx", &mut options.if_present),
                ("gt", &mut options.if_greater),
                ("lt", &mut options.if_less),
                ("ch", &mut options.counts_changes),
                ("incr", &mut options.increments),
            ];
            let Some((_, flag)) = flags.into_iter().find(|(name, _)| is_keyword(option, name)) else { break };
            *flag = true;
            arguments = rest;
        }
        (options, arguments)
    }

    /// `NX` excludes the other conditions, and `GT` excludes `LT`.
    const fn is_contradictory(self) -> bool {
        let has_other_condition = self.if_present || self.if_greater || self.if_less;
        (self.if_absent && has_other_condition) || (self.if_greater && self.if_less)
    }

    /// Returns true if the conditions allow setting the score of a member to `score`. `old_score` is `None`
    /// for a new member.
    fn allow(self, old_score: Option<f64>, score: f64) -> bool {
        match old_score {
            None => !self.if_present,
            Some(old_score) => {
                let satisfies_gt = !self.if_greater || score > old_score;
                let satisfies_lt = !self.if_less || score < old_score;
                !self.if_absent && satisfies_gt && satisfies_lt
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Rank,
    Score,
    /// By name, for members with equal scores.
    Name,
}

/// The arguments of `ZRANGE` that describe a range.
struct RangeOptions<'a> {
    first: &'a [u8],
    last: &'a [u8],
    by: Order,
    is_reversed: bool,
    /// Offset and number of elements.
    limit: Option<(i64, i64)>,
    with_scores: bool,
}

impl<'a> RangeOptions<'a> {
    fn parse(arguments: &'a [Blob]) -> Result<Self, OperationError> {
        let [first, last, options @ ..] = arguments else { return Err(OperationError::Syntax) };
        let mut range =
            Self { first, last, by: Order::Rank, is_reversed: false, limit: None, with_scores: false };

        let mut options = options.iter();
        while let Some(option) = options.next() {
            if is_keyword(option, "byscore") {
                range.by = Order::Score;
            } else if is_keyword(option, "bylex") {
                range.by = Order::Name;
            } else if is_keyword(option, "rev") {
                range.is_reversed = true;
            } else if is_keyword(option, "withscores") {
                range.with_scores = true;
            } else if is_keyword(option, "limit") {
                let offset = options.next().ok_or(OperationError::Syntax)?;
                let number = options.next().ok_or(OperationError::Syntax)?;
                range.limit = Some((parse_integer(offset)?, parse_integer(number)?));
            } else {
                return Err(OperationError::Syntax);
            }
        }

        match range.by {
            Order::Rank if range.limit.is_some() => Err(OperationError::Syntax),
            Order::Name if range.with_scores => Err(OperationError::Syntax),
            Order::Rank | Order::Score | Order::Name => Ok(range),
        }
    }

    /// The elements in the range, in the requested order.
    fn select<'e>(&self, set: &'e SortedSet) -> Result<Vec<Element<'e>>, OperationError> {
        match self.find(set)? {
            Selection::Positions(range) => {
                let mut selected = elements(&set.by_score, range)?;
                if self.is_reversed {
                    selected.reverse();
                }
                Ok(selected)
            }
            Selection::Names(range) => {
                let mut matching: Vec<_> = set.members.by_name().range(range).collect();
                sort_by_score(&mut matching);
                if self.is_reversed {
                    matching.reverse();
                }

                let window = self.window(matching.len())?;
                Ok(matching.drain(window).map(element).collect())
            }
        }
    }

    fn count(&self, set: &SortedSet) -> Result<usize, OperationError> {
        match self.find(set)? {
            Selection::Positions(range) => Ok(range.len()),
            Selection::Names(range) => Ok(self.window(range.len())?.len()),
        }
    }

    /// Locates the requested range by binary search, and returns its positions.
    fn find(&self, set: &SortedSet) -> Result<Selection, OperationError> {
        let by_score = &set.by_score;
        let (low, high) = if self.is_reversed { (self.last, self.first) } else { (self.first, self.last) };
        let matching = match self.by {
            Order::Rank => 0..by_score.len(),
            Order::Score => {
                let low = parse_score_bound(low)?;
                let high = parse_score_bound(high)?;
                let is_below = |score: f64| !(low, Bound::Unbounded).contains(&score);
                let is_within = |score: f64| (Bound::Unbounded, high).contains(&score);
                let start = by_score.partition_point(|record| is_below(element(record).1));
                let end = by_score.partition_point(|record| is_within(element(record).1));
                start..end.max(start)
            }
            Order::Name => {
                let names = (parse_name_bound(low)?, parse_name_bound(high)?);
                let is_below = |name: &[u8]| !is_between((names.0, Bound::Unbounded), name);
                let is_within = |name: &[u8]| is_between((Bound::Unbounded, names.1), name);
                let start = set.members.by_name().partition_point(|[member, _]| is_below(member));
                let end = set.members.by_name().partition_point(|[member, _]| is_within(member));
                let is_empty = low == b"+" || high == b"-";
                let matching = if is_empty { 0..0 } else { start..end.max(start) };

                // The orders of names and of scores are the same only if all scores are equal.
                let score = |record: Option<_>| record.map(|record| element(record).1);
                if score(by_score.first()) != score(by_score.last()) {
                    return Ok(Selection::Names(matching));
                }
                matching
            }
        };

        let window = self.window(matching.len())?;
        // In a reversed range, the offsets of the window count backwards from the last matching element.
        Ok(Selection::Positions(if self.is_reversed {
            matching.end - window.end..matching.end - window.start
        } else {
            matching.start + window.start..matching.start + window.end
        }))
    }

    /// Returns the offsets, among `len` matching elements, that the rank bounds or the `LIMIT` option select.
    /// With `REV`, offset 0 is the last matching element. A negative `LIMIT` offset selects nothing.
    fn window(&self, len: usize) -> Result<Range<usize>, OperationError> {
        Ok(match (self.by, self.limit) {
            (Order::Rank, _) => positions(parse_integer(self.first)?, parse_integer(self.last)?, len),
            (_, None) => 0..len,
            (_, Some((..0, _))) => 0..0,
            (_, Some((offset, number))) => {
                let offset = usize::try_from(offset).unwrap_or(usize::MAX).min(len);
                let number = usize::try_from(number).unwrap_or(usize::MAX).min(len - offset);
                offset..offset + number
            }
        })
    }
}

/// The elements in a range.
enum Selection {
    /// Positions in the order of scores.
    Positions(Range<usize>),
    /// Positions in the order of names, before any `LIMIT`, of a set whose scores differ.
    Names(Range<usize>),
}

/// Parses a bound on scores. The prefix `(` makes the bound exclusive.
fn parse_score_bound(text: &[u8]) -> Result<Bound<f64>, OperationError> {
    match text {
        [b'(', score @ ..] => parse_float(score).map(Bound::Excluded),
        score => parse_float(score).map(Bound::Included),
    }
}

fn is_between(bounds: (Bound<&[u8]>, Bound<&[u8]>), name: &[u8]) -> bool {
    RangeBounds::<[u8]>::contains(&bounds, name)
}

/// Parses a bound on names. The prefix `[` makes the bound inclusive, and `(` exclusive. `-` and `+` are
/// unbounded.
fn parse_name_bound(text: &[u8]) -> Result<Bound<&[u8]>, OperationError> {
    match text {
        [b'[', name @ ..] => Ok(Bound::Included(name)),
        [b'(', name @ ..] => Ok(Bound::Excluded(name)),
        b"-" | b"+" => Ok(Bound::Unbounded),
        _ => Err(OperationError::Syntax),
    }
}
