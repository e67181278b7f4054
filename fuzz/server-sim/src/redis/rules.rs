//! Random rules for a user, and what they allow.

use super::grammar::Command;
use crate::stage::Scenario;

/// Patterns, each with the letters of the names that it matches.
pub(crate) const PATTERNS: &[(&str, &str)] = &[
    ("$*", "abcd"),
    ("$?", "abcd"),
    ("$a", "a"),
    ("$b*", "b"),
    ("$*c", "c"),
    ("$[ab]", "ab"),
    ("$[^a]", "bcd"),
    ("$[b-d]", "bcd"),
    ("$*[c-a]*", "abc"),
    ("$\\d", "d"),
    ("$a?", ""),
    ("$*?*b", ""),
    ("$A", ""),
];

/// The rules of a user in their order, since the last reset of their kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rules(Vec<String>);

impl Rules {
    pub(crate) fn add(&mut self, rules: &str) {
        for rule in rules.split(' ') {
            self.0.retain(|old| match rule {
                "resetkeys" => !old.contains('~'),
                "resetchannels" => !old.starts_with('&'),
                _ => rule != "reset",
            });
            self.0.push(rule.into());
        }
    }

    /// Adds rules that concern commands like this one, and returns them.
    pub(crate) fn add_random(&mut self, scenario: &Scenario, like: &Command) -> String {
        let (pattern, sign) = (scenario.choose(PATTERNS).0, scenario.choose(&['+', '-', '-']));
        let access = scenario.choose(&["~", "~", "%R~", "%W~", "%RW~"]);
        let has_all_keys = self.0.iter().any(|rule| rule == "~*");
        let rules = match scenario.below(16) {
            0..=4 if !has_all_keys => format!("{access}{pattern} &{pattern}"),
            0..=6 => format!("resetkeys resetchannels {access}{pattern} &{pattern}"),
            7 => scenario
                .choose(&["resetkeys ~* &*", "resetkeys %R~*", "resetkeys %W~*", "resetkeys %R~$* %W~$*"])
                .into(),
            8 | 9 => format!("{sign}{}", like.words[0].to_lowercase()),
            10 => format!("{sign}{}", scenario.choose(&["get", "del", "set", "pexpire", "pttl", "eval"])),
            11 | 12 => format!("{sign}@{}", scenario.choose(&[like.category, "read", "write", "blocking"])),
            13 => {
                let start = scenario.choose(&["-@all", "reset on nopass ~$*"]);
                format!("{start} +@transaction +@connection +@scripting +@{}", like.category)
            }
            _ => "+@all -@admin".into(),
        };
        self.add(&rules);
        rules
    }

    pub(crate) fn allow(&self, command: &Command) -> bool {
        let covers = |scope: &str| match scope.strip_prefix('@') {
            Some(category) => command.is_in(category),
            None => command.words[0].eq_ignore_ascii_case(scope),
        };
        let last = self.0.iter().rfind(|rule| rule.strip_prefix(['+', '-']).is_some_and(covers));
        last.is_some_and(|rule| rule.starts_with('+'))
            && command.keys.iter().all(|(key, access)| self.allow_name(key, *access))
    }

    /// One pattern has to grant all that is needed. The access is a letter of the grammar.
    pub(crate) fn allow_name(&self, name: &str, access: char) -> bool {
        let patterns = PATTERNS.iter().chain(&[("*", "abcd")]);
        patterns.filter(|(_, letters)| letters.contains(&name[1..])).any(|(pattern, _)| {
            let has = |start| self.0.iter().any(|rule| rule.strip_prefix(start) == Some(pattern));
            let [reads, writes] = ["%R~", "%W~"].map(|start| has(start) || has("~") || has("%RW~"));
            match access {
                'r' => reads,
                'w' => writes,
                'x' => reads && writes,
                'h' => has("&"),
                _ => reads || writes,
            }
        })
    }
}
