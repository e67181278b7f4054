//! The state of an acceptor as the value of a key, in text that `redis-cli GET` shows:
//!
//! ```text
//! quorate-lock/1 {"accepted":196615,"promised":262151,"value":{"lease":null,"token":3}}
//! ```

use quorate::paxos::lock::Lock;
use quorate::paxos::synod::Acceptor;
use serde_json::json;

/// Prefix of the encoded state. The number changes with the format.
const VERSION: &str = "quorate-lock/1";
/// Upper bound on the rounds and tokens that `decode` accepts. A real lock never reaches the bound, and a
/// counter below the bound is far from overflowing.
const MAX_COUNT: u64 = 1 << 40;

pub(super) fn encode(acceptor: &Acceptor<Lock>) -> String {
    format!("{VERSION} {}", json!(acceptor))
}

/// Parses the state of an acceptor. Returns `None` for any text that [`encode`] would not write, and for an
/// impossible state.
pub(super) fn decode(text: &str) -> Option<Acceptor<Lock>> {
    let state = text.strip_prefix(VERSION)?.strip_prefix(' ')?;
    let acceptor: Acceptor<Lock> = serde_json::from_str(state).ok()?;

    let is_in_range = acceptor.promised().round() < MAX_COUNT && acceptor.value().token < MAX_COUNT;
    let is_possible = is_in_range && acceptor.accepted() <= acceptor.promised();
    (is_possible && encode(&acceptor) == text).then_some(acceptor)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate::paxos::lock::Lease;
    use quorate::paxos::synod::Ballot;

    const GOLDEN: &str = concat!(
        r#"quorate-lock/1 {"accepted":65543,"promised":131079,"#,
        r#""value":{"lease":{"holder":18446744073709551615,"nonce":10,"ttl_millis":15000},"token":3}}"#
    );

    fn golden() -> Acceptor<Lock> {
        let mut acceptor = Acceptor::default();
        let lease = Lease { holder: u64::MAX, nonce: 10, ttl_millis: 15_000 };
        let accepted = acceptor.accept(Ballot::ZERO.next(7), Lock { token: 3, lease: Some(lease) });
        assert_eq!(accepted, Ok(()));
        acceptor
    }

    #[test]
    fn cell_has_its_published_form() {
        assert_eq!(encode(&golden()), GOLDEN);
        assert_eq!(decode(GOLDEN), Some(golden()));
        assert_eq!(decode(&encode(&Acceptor::default())), Some(Acceptor::default()));
    }

    #[test]
    fn foreign_values_are_rejected() {
        let largest = u64::MAX.to_string();
        for (part, other) in [
            ("quorate-lock/1", "quorate-lock/2"),
            ("quorate-lock/1 ", ""),
            (r#""promised":131079"#, r#""promised":7"#),
            ("131079", &largest),
            (r#""token":3"#, &format!(r#""token":{largest}"#)),
            (r#""token":3"#, r#""token":3,"more":1"#),
            (r#""token":3"#, r#""token":-3"#),
            ("15000", "4294967296"),
            ("}}", "}} "),
            ("}}", "}"),
        ] {
            let text = GOLDEN.replace(part, other);
            assert_ne!(text, GOLDEN);
            assert_eq!(decode(&text), None, "{text}");
        }
    }

    #[test]
    fn damaged_cells_are_rejected_or_keep_their_form() {
        let mut accepted = 0;
        for at in 0..GOLDEN.len() {
            for new in ('\0'..='~').chain(['é']) {
                let text = format!("{}{new}{}", &GOLDEN[..at], &GOLDEN[at + 1..]);
                let Some(acceptor) = decode(&text) else { continue };
                assert_eq!(encode(&acceptor), text);
                if text != GOLDEN {
                    accepted += 1;
                }
            }
        }
        assert!(accepted > 100, "only {accepted} damaged cells are valid");
    }
}
