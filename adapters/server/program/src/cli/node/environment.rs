//! Finds the environment variables that a node would ignore, although they are meant for it.

use crate::cli::endpoint::PASSWORD_VARIABLE;
use std::ffi::OsString;

const PREFIX: &str = "QUORATE_";
/// The beginnings of names that stand for a password or for certificates, however they go on.
const SECURITY_PREFIXES: [&str; 2] = ["QUORATE_PAS", "QUORATE_TLS"];
/// The variables that are no options of `quorate serve`. `quorate lock` exports the last two.
const OTHER_VARIABLES: [&str; 4] = [PASSWORD_VARIABLE, "QUORATE_CONNECT", "QUORATE_LOCK", "QUORATE_TOKEN"];

pub(super) fn variable(option: &clap::Arg) -> String {
    format!("{PREFIX}{}", option.get_id().as_str().to_uppercase())
}

/// Returns the names among `variables` that look like options of `serve`, but are none. They are no error,
/// because Kubernetes sets such variables for a service named `quorate`.
///
/// # Errors
/// One of them looks like a setting of security, or the password is empty or no text.
pub(super) fn unknown(
    serve: &clap::Command,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Vec<String>, String> {
    let options = Vec::from_iter(serve.get_arguments().map(variable));
    let mut unknown = Vec::new();
    for (name, value) in variables {
        let name = name.to_string_lossy().into_owned();
        if name == PASSWORD_VARIABLE && value.to_str().is_none_or(|password| password.trim().is_empty()) {
            return Err(format!("{name} is empty or not UTF-8; set it to the password, or unset it"));
        }

        let upper_case = name.to_uppercase();
        if !upper_case.starts_with(PREFIX) || options.contains(&name) || OTHER_VARIABLES.contains(&&*name) {
            continue;
        }

        if SECURITY_PREFIXES.iter().any(|prefix| upper_case.starts_with(prefix)) {
            return Err(format!(
                "unknown variable {name}; unset it, or name it {PASSWORD_VARIABLE}, QUORATE_PASSWORD_FILE or \
                 QUORATE_TLS"
            ));
        }
        unknown.push(name);
    }
    Ok(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::node::config::serve_command;

    fn check(name: &str, value: &str) -> Result<Vec<String>, String> {
        unknown(&serve_command(), [(name.into(), value.into())])
    }

    #[test]
    fn misspelt_or_empty_variable_of_security_is_refused() {
        for name in ["QUORATE_PASSWORDFILE", "QUORATE_PASWORD", "quorate_password", "QUORATE_TLS_DIR"] {
            let error = check(name, "hunter2").expect_err(name);
            assert!(error.contains(name) && !error.contains("hunter2"), "{error}");
        }
        assert!(check(PASSWORD_VARIABLE, "").is_err() && check(PASSWORD_VARIABLE, "\n").is_err());
    }

    #[test]
    fn other_variables_are_at_most_reported() {
        for name in [PASSWORD_VARIABLE, "QUORATE_PASSWORD_FILE", "QUORATE_TLS", "QUORATE_TOKEN", "PATH"] {
            assert_eq!(check(name, "value"), Ok(Vec::new()), "{name}");
        }
        assert_eq!(check("QUORATE_PORT", "tcp://10.0.0.1:7411"), Ok(vec!["QUORATE_PORT".to_owned()]));
    }
}
