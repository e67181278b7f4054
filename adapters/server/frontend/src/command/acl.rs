//! `ACL`: users and their permissions.

use super::{
    AclCommand, ConnectionCommand, Context, NodeCommand, ParseResult, ParsedCommand, not_an_integer,
    unknown_subcommand, wrong_arity,
};
use crate::resp::{Request, Value};

/// Default and maximum number of bits of a generated password.
const PASSWORD_BITS: u16 = 256;
const MAX_PASSWORD_BITS: u16 = 4096;
/// Default number of entries that `ACL LOG` shows.
const LOG_ENTRIES: usize = 10;
/// The subcommands, each with its minimum and maximum number of parts.
const SUBCOMMANDS: [(&str, usize, usize); 10] = [
    ("setuser", 3, usize::MAX),
    ("getuser", 3, 3),
    ("deluser", 3, usize::MAX),
    ("list", 2, 2),
    ("users", 2, 2),
    ("whoami", 2, 2),
    ("cat", 2, 3),
    ("genpass", 2, 3),
    ("log", 2, 3),
    ("help", 2, 2),
];

pub(super) fn acl(request: &Request<'_>, _: &Context<'_>) -> ParseResult {
    let Some((name, min, max)) = SUBCOMMANDS.into_iter().find(|(name, ..)| request.is(1, name)) else {
        return Err(unknown_subcommand(request));
    };
    if !(min..=max).contains(&request.len()) {
        return Err(wrong_arity(&format!("acl|{name}")));
    }

    let has_argument = request.len() > 2;
    let number = request.integer(2);
    let command = match name {
        "setuser" => AclCommand::SetUser { name: request.blob(2), rules: request.blobs(3) },
        "getuser" => AclCommand::GetUser(request.blob(2)),
        "deluser" => AclCommand::DelUser(request.blobs(2)),
        "list" => AclCommand::List,
        "users" => AclCommand::Users,
        "cat" if has_argument => AclCommand::Category(request.blob(2)),
        "cat" => AclCommand::Categories,
        "genpass" if has_argument => {
            let bits = number.and_then(|bits| u16::try_from(bits).ok());
            let bits = bits.filter(|bits| (1..=MAX_PASSWORD_BITS).contains(bits));
            let refusal = "ERR ACL GENPASS argument must be the number of bits \
                for the output password, a positive number up to";
            AclCommand::GeneratePassword(
                bits.ok_or_else(|| Value::error(format!("{refusal} {MAX_PASSWORD_BITS}")))?,
            )
        }
        "genpass" => AclCommand::GeneratePassword(PASSWORD_BITS),
        "log" if request.is(2, "reset") => AclCommand::ResetLog,
        "log" if has_argument => {
            let count = number.and_then(|count| usize::try_from(count).ok());
            AclCommand::Log(count.ok_or_else(not_an_integer)?)
        }
        "log" => AclCommand::Log(LOG_ENTRIES),
        "whoami" => return Ok(ParsedCommand::Connection(ConnectionCommand::WhoAmI)),
        // `ACL HELP`.
        _ => {
            let names =
                SUBCOMMANDS.map(|(name, ..)| Value::text(&format!("ACL {}", name.to_ascii_uppercase())));
            return Ok(ParsedCommand::Reply(Value::Array(names.into())));
        }
    };
    Ok(ParsedCommand::Node(NodeCommand::Acl(command)))
}
