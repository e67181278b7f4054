//! The report of a protocol that has passed: the faults, and whether they have hit anything.

use super::schedules::{LAST_STEPS, Searched};
use crate::base::overflow;
use crate::report::{paragraph, test_name};
use crate::world::aim::Counts;
use crate::{Coverage, Deviation, Fault, Report};
use std::io::{self, Write};

pub(super) struct Summary {
    nodes: usize,
    pub(super) searched: Vec<Searched>,
    seeds: u64,
    seeds_with_event_after_crash: u64,
    sums: Counts,
    faults: Coverage,
    paths: Option<Coverage>,
}

impl Summary {
    pub(super) fn new(nodes: usize) -> Self {
        let (sums, faults) = (Counts::default(), Coverage::of(Fault::NAMES));
        Self {
            nodes,
            searched: Vec::new(),
            seeds: 0,
            seeds_with_event_after_crash: 0,
            sums,
            faults,
            paths: None,
        }
    }

    pub(super) fn add(&mut self, (report, counts): (Report, Counts)) {
        self.seeds += 1;
        self.seeds_with_event_after_crash += u64::from(counts.has_event_after_crash);
        self.sums.messages += counts.messages;
        self.sums.writes += counts.writes;
        self.sums.events += counts.events;
        self.sums.restarts_with_records += counts.restarts_with_records;
        self.sums.deviations.iter_mut().zip(counts.deviations).for_each(|(sum, count)| *sum += count);
        self.faults.merge(&report.faults);
        match &mut self.paths {
            Some(paths) => paths.merge(&report.paths),
            None => self.paths = Some(report.paths),
        }
    }

    pub(super) fn print(&self) {
        print!("{}", self.text());
        for warning in self.warnings() {
            // The test harness hides the `eprint` of a test that passes.
            let text = paragraph("warning", &format!("in `{}`, {warning}", test_name()));
            let _ = io::stderr().write_all(text.as_bytes());
        }
    }

    fn text(&self) -> String {
        use Fault::*;
        let Self { nodes, seeds, seeds_with_event_after_crash, .. } = self;
        let Counts { messages, writes, events, restarts_with_records, deviations, .. } = self.sums;
        let mut text = format!("passed: {nodes} nodes violate no invariant\n");
        if !self.searched.is_empty() {
            let schedules: usize = self.searched.iter().map(|searched| searched.schedules).sum();
            let [one, two] =
                [0, 1].map(|at| self.searched.iter().map(|it| it.choices[at]).min().unwrap_or(0));
            let extent = format!(
                "{schedules} schedules at {} speeds: all with one fault in the first {one} choices, or with \
                 two in the first {two}; each is cut off {LAST_STEPS} steps after the last choice",
                self.searched.len()
            );
            text += &paragraph("search", &extent);
        }
        let injected = format!(
            "{} crashes, {} partitions, {} pauses, {} stalled disks, {} jumps of clocks",
            self.count(&[Crash]),
            self.count(&[Split, OneWay, Bridge, Flapping, QuorumLost, Minority]),
            self.count(&[Paused]),
            self.count(&[Stalled]),
            self.count(&[ClockJumped]),
        );
        let [lost, delayed, duplicated, stalls, crashes, all] = deviations;
        let aimed = format!(
            "{crashes} crashes of one node, {all} of all, {stalls} stalled writes; {lost} lost, {delayed} \
             delayed and {duplicated} duplicated messages"
        );
        let hit = format!(
            "{} crashes lost a write, {restarts_with_records} restarts read records, {} messages were lost; \
             {seeds_with_event_after_crash} seeds had an event after a crash",
            self.count(&[RecordsLost]),
            self.lost_messages(),
        );
        text += &paragraph(
            "seeds",
            &format!("{seeds}, with {messages} messages, {writes} writes and {events} events"),
        );
        text += &(paragraph("injected", &injected) + &paragraph("aimed", &aimed) + &paragraph("hit", &hit));

        let mut unseen = vec!["harm that no invariant names; nodes that lie; disks that lose synced records"];
        unseen.extend(overflow::are_unchecked().then_some(overflow::NOT_SEEN));
        text + &paragraph("not seen", &unseen.join("; "))
    }

    fn warnings(&self) -> Vec<String> {
        let Counts { messages, writes, events, restarts_with_records, .. } = self.sums;
        if self.seeds == 0 {
            return vec!["no seed has run: pass a range such as 0..300".into()];
        } else if messages + writes + events == 0 {
            return vec!["no fault has hit, because the machines did nothing: submit requests".into()];
        }
        let misses = [
            (writes == 0, "no node wrote a record: call `Ledger::stage` if a restart must keep anything"),
            (
                writes > 0 && self.count(&[Fault::RecordsLost]) == 0,
                "no crash has hit a write: run more seeds",
            ),
            (writes > 0 && restarts_with_records == 0, "no restart read a record: run more seeds"),
            (messages > 0 && self.lost_messages() == 0, "no fault has hit a message: run more seeds"),
            (
                events == 0,
                "no machine had an event, so no fault was aimed at a decision: report each as an event",
            ),
            (
                events > 0 && self.seeds_with_event_after_crash == 0,
                "no event followed a crash: keep submitting requests",
            ),
        ];
        let misses = misses.into_iter().filter(|(is_missed, _)| *is_missed).map(|(_, text)| text.into());
        let paths = self.paths.iter().flat_map(Coverage::unreached);
        misses.chain(paths.map(|path| format!("no seed has reached \"{path}\": run more seeds"))).collect()
    }

    fn lost_messages(&self) -> u64 {
        self.sums.deviations[Deviation::Lose as usize]
            + self.count(&[Fault::Dropped, Fault::CutOff, Fault::KindDropped, Fault::Overflowed])
    }

    fn count(&self, faults: &[Fault]) -> u64 {
        faults.iter().map(|fault| self.faults.count(*fault as usize)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extent_of_the_search_holds_for_each_speed() {
        let searched = [[70, 11], [50, 22]].map(|choices| Searched { schedules: 1, choices }).into();
        let text = Summary { searched, ..Summary::new(3) }.text();
        assert_eq!(["50", "11", "70", "22"].map(|number| text.contains(number)), [true, true, false, false]);
    }
}
