//! Draws a run as numbered panels, one below the other, in SVG.
//!
//! The picture is narrow, so that its letters stay legible on a phone. Texts are wrapped, and never cut.

use quorate_sim::{Happening, TraceEvent};
use std::collections::BTreeMap;
use std::fmt::Write;

const WIDTH: usize = 400;
const MARGIN: usize = 10;
/// The height of a line, and a generous width of ten letters.
const LINE: usize = 18;
const TEN_LETTERS: usize = 75;
/// The side of an entry of a log, with the gap after it.
const CELL: usize = 28;

/// The picture has a background of its own, because the theme of a site may differ from that of the browser.
const STYLE: &str = "\
svg{--back:#fff;--text:#1b2330;--dim:#5d6878;--line:#d5dae3;--bad:#c0261c;--mark:#ffc94d;
--t0:#e7ebf1;--t1:#b5e3c6;--t2:#fde3a4;--t3:#e0d4f5;--t4:#c6e2fa;--t5:#f8d2e2}
@media(prefers-color-scheme:dark){svg{--back:#12161d;--text:#e3e8f0;--dim:#9aa5b5;--line:#323a48;
--bad:#ff8578;--mark:#8f6200;--t0:#2b3340;--t1:#1f5c3a;--t2:#6a5213;--t3:#4b3a75;--t4:#1d4c73;--t5:#6b2f4a}}
text{font:14px system-ui,sans-serif;fill:var(--text)}.mid{text-anchor:middle}.bold{font-weight:700}
text.dim{fill:var(--dim)}text.lost{fill:var(--bad)}rect{fill:var(--back)}
path{fill:none;stroke:var(--dim);stroke-width:1.5}path.lane{stroke:var(--line)}path.lost{stroke:var(--bad)}
.off{stroke:var(--bad)}.dashed{stroke-dasharray:4 3}.entry{stroke:var(--text);stroke-width:1.5}
.mark{fill:var(--mark)}.t0{fill:var(--t0)}.t1{fill:var(--t1)}.t2{fill:var(--t2)}.t3{fill:var(--t3)}
.t4{fill:var(--t4)}.t5{fill:var(--t5)}";

/// A picture whose panels are added while its script runs.
pub(super) struct Drawing {
    title: &'static str,
    /// The nodes or actors that get a column.
    lanes: &'static [&'static str],
    /// Translates the label of a lane for a reader who has not seen a trace.
    wording: fn(&str) -> String,
    /// If the logs of Raft are drawn: the index of the entry that stands out.
    marked_entry: Option<usize>,
    body: String,
    y: usize,
    panels: usize,
    /// The number of events before the next panel.
    seen: usize,
}

/// A message between two columns.
#[derive(PartialEq)]
struct Arrow<'e> {
    from: usize,
    to: usize,
    name: &'e str,
    is_lost: bool,
}

impl Drawing {
    pub(super) fn new(title: &'static str, lanes: &'static [&'static str]) -> Self {
        let (wording, body) = (str::to_owned, String::new());
        let mut drawing = Self { title, lanes, wording, marked_entry: None, body, y: 6, panels: 0, seen: 0 };
        drawing.paragraph(MARGIN, "bold", &wrap(title, WIDTH * 5 / 6));
        drawing
    }

    pub(super) fn worded(self, wording: fn(&str) -> String) -> Self {
        Self { wording, ..self }
    }

    pub(super) fn with_logs(self, marked_entry: usize) -> Self {
        Self { marked_entry: Some(marked_entry), ..self }
    }

    /// Leaves the messages so far out of the next panel.
    pub(super) const fn skip(&mut self, events: &[TraceEvent]) {
        self.seen = events.len();
    }

    /// Adds the messages with these names that have arrived or were lost since the last panel, and then the
    /// state of each lane. `events` is the whole run so far.
    pub(super) fn panel(&mut self, events: &[TraceEvent], messages: &[&str], caption: &str) {
        (self.panels, self.y) = (self.panels + 1, self.y + 10);
        self.text(MARGIN, self.y + LINE, "bold", &self.panels.to_string());
        self.paragraph(MARGIN + LINE, "", &wrap(caption, WIDTH - 2 * MARGIN - LINE));
        self.y += 8;
        let arrows = self.arrows(events, messages);
        for name in messages {
            assert!(arrows.iter().any(|arrow| arrow.name == *name), "\"{caption}\" lacks {name}");
        }
        self.draw_arrows(&arrows);
        self.draw_states(events);
        self.skip(events);
    }

    pub(super) fn svg(mut self) -> String {
        if self.marked_entry.is_some() {
            self.y += 14;
            let legend = [(0, "entry", "an entry of the log"), (190, "entry mark", "the client's write")];
            for (x, class, meaning) in legend {
                self.rectangle((MARGIN + x, self.y), (LINE, LINE), class);
                self.text(MARGIN + x + LINE + 6, self.y + 14, "dim", meaning);
            }
            self.y += LINE;
        }
        let (Self { title, body, .. }, height) = (&self, self.y + MARGIN);
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"440\" \
             role=\"img\">\n<title>{title}</title>\n<style>{STYLE}</style>\n\
             <rect width=\"100%\" height=\"100%\" rx=\"6\"/>\n{body}</svg>\n"
        )
    }

    /// A message that is repeated has one arrow.
    fn arrows<'e>(&self, events: &'e [TraceEvent], names: &[&str]) -> Vec<Arrow<'e>> {
        let (mut sent, mut arrows) = (BTreeMap::new(), Vec::new());
        for (at, event) in events.iter().enumerate() {
            let (frame, is_lost) = match &event.what {
                Happening::Send { frame, to, name, fate, .. } => {
                    sent.insert(frame, (usize::from(event.node) - 1, usize::from(*to) - 1, name.as_str()));
                    if fate != "cut" {
                        continue;
                    }
                    (frame, true)
                }
                Happening::Receive { frame } => (frame, false),
                Happening::Drop { frame, .. } => (frame, true),
                _ => continue,
            };
            let arrow = sent.get(frame).map(|&(from, to, name)| Arrow { from, to, name, is_lost });
            arrows.extend(
                arrow.filter(|it| at >= self.seen && names.contains(&it.name) && !arrows.contains(it)),
            );
        }
        arrows
    }

    fn draw_arrows(&mut self, arrows: &[Arrow<'_>]) {
        let (top, mut last) = (self.y, None::<&Arrow<'_>>);
        let earlier = std::mem::take(&mut self.body);
        for arrow @ &Arrow { from, to, name, is_lost } in arrows {
            // The same message to both sides takes one row.
            let is_mirrored = |last: &Arrow<'_>| {
                last.name == name && last.from == from && (last.from + last.to).abs_diff(from + to) == 2
            };
            if !last.take().is_some_and(is_mirrored) {
                (self.y, last) = (self.y + LINE + 6, Some(arrow));
            }
            let (start, end, y) = (self.middle(from), self.middle(to), self.y - 4);
            let side = if from < to { 1 } else { -1 };
            let label = end.saturating_add_signed(-side * self.column() as isize / 2);
            if is_lost {
                let end = end.saturating_add_signed(-side * 10);
                self.add(format_args!(r#"<path class="lost dashed" d="M{start} {y}H{end}"/>"#));
                self.add(format_args!(r#"<path class="lost" d="M{end} {y}m-4-4l8 8m0-8l-8 8"/>"#));
            } else {
                let (back, forth) = (-7 * side, 7 * side);
                self.add(format_args!(r#"<path d="M{start} {y}H{end}m{back}-4l{forth} 4l{back} 4"/>"#));
            }
            self.text(label, y - 6, if is_lost { "mid lost" } else { "mid dim" }, name);
        }
        let drawn = std::mem::replace(&mut self.body, earlier);
        if !arrows.is_empty() {
            self.y += 6;
            let lanes = (0..self.lanes.len()).map(|at| format!("M{} {top}V{}", self.middle(at), self.y));
            self.add(format_args!(r#"<path class="lane" d="{}"/>"#, String::from_iter(lanes)));
        }
        self.body += &drawn;
    }

    fn draw_states(&mut self, events: &[TraceEvent]) {
        let width = self.column() - 6;
        let labels = Vec::from_iter(self.lanes.iter().map(|lane| (self.wording)(label_of(lane, events))));
        let lines = 1 + labels.iter().map(|label| wrap(label, width).len()).max().unwrap_or(0);
        let (top, height) = (self.y, lines * LINE + 8 + self.marked_entry.map_or(0, |_| CELL + 2));
        for (at, label) in labels.iter().enumerate() {
            let middle = self.middle(at);
            self.rectangle((middle - width / 2, top), (width, height), paint(label));
            self.y = top;
            self.paragraph(middle, "mid bold", &[self.lanes[at].into()]);
            self.paragraph(middle, "mid", &wrap(label, width));
            if self.marked_entry.is_some() && label != "down" {
                self.draw_log(at, top + height - CELL - 2, events);
            }
        }
        self.y = top + height;
    }

    fn draw_log(&mut self, lane: usize, y: usize, events: &[TraceEvent]) {
        let log = events.iter().rev().find_map(|event| match &event.what {
            Happening::State { fields, .. } if usize::from(event.node) == lane + 1 => {
                fields.iter().find(|(name, _)| name == "log")?.1.as_deref()
            }
            _ => None,
        });
        for index in 1..=log.expect("the node has a log").split(',').count() {
            let x = self.middle(lane) + index * CELL + 2 - CELL * 5 / 2;
            let mark = if self.marked_entry == Some(index) { " mark" } else { "" };
            self.rectangle((x, y), (CELL - 4, CELL - 4), &format!("entry{mark}"));
            self.text(x + CELL / 2 - 2, y + 17, "mid", &index.to_string());
        }
    }

    const fn column(&self) -> usize {
        (WIDTH - 2 * MARGIN + 6) / self.lanes.len()
    }

    const fn middle(&self, lane: usize) -> usize {
        MARGIN - 3 + lane * self.column() + self.column() / 2
    }

    fn paragraph(&mut self, x: usize, class: &str, lines: &[String]) {
        for line in lines {
            self.y += LINE;
            self.text(x, self.y, class, line);
        }
    }

    fn text(&mut self, x: usize, y: usize, class: &str, text: &str) {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        self.add(format_args!(r#"<text class="{class}" x="{x}" y="{y}">{text}</text>"#));
    }

    fn rectangle(&mut self, (x, y): (usize, usize), (width, height): (usize, usize), class: &str) {
        self.add(format_args!(
            r#"<rect class="{class}" x="{x}" y="{y}" width="{width}" height="{height}" rx="4"/>"#
        ));
    }

    fn add(&mut self, element: std::fmt::Arguments<'_>) {
        writeln!(self.body, "{element}").expect("a string grows");
    }
}

/// The latest label of a node or an actor.
pub(super) fn label_of<'e>(lane: &str, events: &'e [TraceEvent]) -> &'e str {
    let (mut label, mut is_down) = ("", false);
    for event in events {
        match &event.what {
            Happening::Actor { name, label: new } if name == lane => label = new,
            _ if lane.strip_prefix('n').and_then(|number| number.parse().ok()) != Some(event.node) => {}
            Happening::State { label: new, .. } => label = new,
            Happening::Crash { .. } => is_down = true,
            Happening::Start => is_down = false,
            _ => {}
        }
    }
    if is_down { "down" } else { label }
}

/// The classes of the box with this label.
fn paint(label: &str) -> &'static str {
    match label.split([' ', ':', '\n']).next().unwrap_or_default() {
        "down" | "paused" => "off dashed",
        "Leader" | "holds" | "committed" | "accepts" | "accepted" | "booked" | "n1" => "t1",
        "Candidate" | "in" | "waits" | "prepared" | "suspects" | "n2" => "t2",
        "PreCandidate" | "promised" | "precommitted" | "n3" => "t3",
        "cancelled" | "n4" => "t4",
        "aborted" | "refuses" | "empty" => "t5",
        _ => "t0",
    }
}

/// Breaks a text at spaces, but not within a list such as `[1, 2]`, and at each line break.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for part in text.lines() {
        let mut depth = 0;
        let words = part.split(|letter| {
            depth += i32::from(letter == '[') - i32::from(letter == ']');
            letter == ' ' && depth == 0
        });
        for (at, word) in words.enumerate() {
            match lines.last_mut() {
                Some(line) if at > 0 && (line.len() + 1 + word.len()) * TEN_LETTERS <= 10 * width => {
                    *line += &format!(" {word}");
                }
                _ => lines.push(word.into()),
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrow_box_keeps_all_words_and_whole_lists() {
        assert_eq!(wrap("accepted [1, 2] at b2.2", 95), ["accepted", "[1, 2] at", "b2.2"]);
    }
}
