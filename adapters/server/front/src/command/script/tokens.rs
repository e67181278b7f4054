//! Normalizes Lua scripts, so that scripts that differ only in layout or in names of local variables compare
//! equal.
//!
//! The normal form ignores white space, comments, semicolons, the kind of quotes and the case of strings,
//! which are names of commands and options in all known scripts. Each local variable is replaced by its
//! number in order of first use, so that different variables stay different.

use std::collections::BTreeMap;

/// The normal form of a script.
pub(super) fn normalize(body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    let tokens = tokens(&body);
    let mut locals = locals(&tokens);
    let mut normalized = String::with_capacity(body.len());
    let (mut before, mut used) = ("", 0_usize);
    for token in tokens {
        if !normalized.is_empty() {
            normalized.push(' ');
        }
        match locals.get_mut(token) {
            // A name after a dot is a field, even if a local variable has the same name.
            Some(number) if before != "." => {
                let number = *number.get_or_insert_with(|| {
                    used += 1;
                    used
                });
                normalized.push_str(&format!("${number}"));
            }
            _ if token.starts_with(['\'', '"']) => {
                normalized.push_str(&token.replace('\'', "\"").to_ascii_lowercase())
            }
            _ => normalized.push_str(token),
        }
        before = token;
    }
    normalized
}

/// All tokens except comments and semicolons.
fn tokens(body: &str) -> Vec<&str> {
    let (mut tokens, mut rest) = (Vec::new(), body.trim_start());
    while !rest.is_empty() {
        rest = match rest.strip_prefix("--") {
            Some(comment) => after(comment),
            None => {
                let (token, rest) = rest.split_at(token_len(rest));
                if token != ";" {
                    tokens.push(token);
                }
                rest
            }
        }
        .trim_start();
    }
    tokens
}

/// The text after a comment. A comment ends with its line or, if it starts with a long bracket such as `[[`
/// or `[==[`, with the matching closing bracket.
fn after(comment: &str) -> &str {
    let level = comment.strip_prefix('[').map(|rest| rest.len() - rest.trim_start_matches('=').len());
    let (opened, closed) = match level {
        Some(level) if comment[1 + level..].starts_with('[') => {
            (&comment[2 + level..], format!("]{}]", "=".repeat(level)))
        }
        _ => (comment, "\n".to_owned()),
    };
    opened.split_once(&closed).map_or("", |(_, after)| after)
}

/// Names declared by `local` and `for`.
fn locals<'b>(tokens: &[&'b str]) -> BTreeMap<&'b str, Option<usize>> {
    let mut locals = BTreeMap::new();
    let mut tokens = tokens.iter().copied().peekable();
    while let Some(token) = tokens.next() {
        if token != "local" && token != "for" {
            continue;
        }
        while let Some(name) = tokens.next_if(|token| token.starts_with(is_word)) {
            locals.insert(name, None);
            if tokens.next_if_eq(&",").is_none() {
                break;
            }
        }
    }
    locals
}

/// Length of the first token: a string with its quotes, a word, a comparison, or one character.
fn token_len(text: &str) -> usize {
    let first = text.chars().next().unwrap_or_default();
    if first == '"' || first == '\'' {
        let mut escaped = false;
        let end = text[1..].find(|char| {
            let ends = char == first && !escaped;
            escaped = char == '\\' && !escaped;
            ends
        });
        end.map_or(text.len(), |end| end + 2)
    } else if is_word(first) {
        text.find(|char| !is_word(char)).unwrap_or(text.len())
    } else if "=~<>".contains(first) && text[1..].starts_with('=') {
        2
    } else {
        first.len_utf8()
    }
}

const fn is_word(char: char) -> bool {
    char.is_ascii_alphanumeric() || char == '_'
}

#[cfg(test)]
mod tests {
    use super::normalize;
    use quickcheck::quickcheck;

    #[test]
    fn normalization_ignores_layout_quotes_and_comments() {
        let expected = r#"if redis . call ( "get" , KEYS [ 1 ] ) == ARGV [ 1 ]"#;
        for body in [
            "if redis.call('get',KEYS[1])==ARGV[1]",
            "\n  if redis.call(\"GET\", KEYS[1]) == ARGV[1] -- 'mine'",
            "-- mine\nif redis . call('get', KEYS [1]) ==\tARGV[1]\n--",
            "--[[ if mine\n]] if redis.call('get', --[==[ ]] ]==] KEYS[1]) == ARGV[1];",
        ] {
            assert_eq!(normalize(body.as_bytes()), expected);
        }
    }

    #[test]
    fn renamed_local_variables_compare_equal() {
        let script = |a: &str, b: &str, compared: &str| {
            let body =
                format!("local {a}, {b} = KEYS[1], ARGV[1] return redis.call('get', {a}) == {compared}");
            normalize(body.as_bytes())
        };
        let known = script("key", "token", "token");
        // A field keeps its name even if a local variable has the same one.
        assert_eq!(script("call", "X", "X"), known);
        assert_ne!(script("key", "token", "key"), known);
        assert_ne!(script("key", "token", "other"), known);
        assert_ne!(
            normalize(b"local redis = 1 return redis.call()"),
            normalize(b"local a = 1 return redis.call()")
        );
        assert_eq!(normalize(b"for i, key in ipairs(KEYS)"), normalize(b"for _, k in ipairs(KEYS)"));
    }

    #[test]
    fn quoted_string_is_one_token() {
        assert_ne!(normalize(b"call('a b')"), normalize(b"call('a', 'b')"));
        assert_ne!(normalize(b"call('a -- b')"), normalize(b"call('a"));
        assert_ne!(normalize(br"call('a\') -- ')"), normalize(br"call('a\')"));
    }

    #[test]
    fn long_comment_is_ignored() {
        let release = "return redis.call('del', KEYS[1])";
        assert_eq!(normalize(format!("--[[\n{release}\n--]]").as_bytes()), "");
    }

    quickcheck! {
        fn any_bytes_normalize(body: Vec<u8>) -> bool {
            let once = normalize(&body);
            once.len() <= 4 * body.len() + 4
        }
    }
}
