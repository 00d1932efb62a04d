//! The meaning of error replies. No other module looks into their text.

use skink_protocol::redis::RESULT_TOO_LARGE;

/// The first word of an error reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// `ERR`: the request is invalid, or exceeds a limit.
    Generic,
    /// `BUSYKEY`: `RESTORE` has found that its key exists.
    BusyKey,
    /// `CLUSTERDOWN`: the replica cannot reach a quorum, or no shard serves the slot.
    ClusterDown,
    /// `CONDITIONFAILED`: the `IF` of a statement does not hold.
    ConditionFailed,
    /// `CROSSSLOT`: the keys of the request have different slots.
    CrossSlot,
    /// `LOADING`: the server is starting.
    Loading,
    /// `MOVED`: the request was not executed, because another shard has its keys.
    Moved,
    /// `NOAUTH`: the server needs a password.
    NoAuth,
    /// `NOGROUP`: there is no such consumer group.
    NoGroup,
    /// `NOPERM`: the user lacks a permission.
    NoPerm,
    /// `NOSCRIPT`: there is no such script.
    NoScript,
    /// `NOTFOUND`: a statement needs a key that does not exist.
    NotFound,
    /// `SYNTAX`: a statement cannot be parsed.
    Syntax,
    /// `TRYAGAIN`: the request was not executed, and may succeed later.
    TryAgain,
    /// `UNCERTAIN`: the write may or may not take effect.
    Uncertain,
    /// `WRONGPASS`: the user or the password is wrong.
    WrongPass,
    /// `WRONGTYPE`: the key has another type.
    WrongType,
    /// A code on which nothing depends.
    Other,
}

impl ErrorCode {
    /// Returns the code of an error reply.
    pub fn of(error: &str) -> ErrorCode {
        match error.split_once(' ').map_or(error, |(code, _)| code) {
            "ERR" => ErrorCode::Generic,
            "BUSYKEY" => ErrorCode::BusyKey,
            "CLUSTERDOWN" => ErrorCode::ClusterDown,
            "CONDITIONFAILED" => ErrorCode::ConditionFailed,
            "CROSSSLOT" => ErrorCode::CrossSlot,
            "LOADING" => ErrorCode::Loading,
            "MOVED" => ErrorCode::Moved,
            "NOAUTH" => ErrorCode::NoAuth,
            "NOGROUP" => ErrorCode::NoGroup,
            "NOPERM" => ErrorCode::NoPerm,
            "NOSCRIPT" => ErrorCode::NoScript,
            "NOTFOUND" => ErrorCode::NotFound,
            "SYNTAX" => ErrorCode::Syntax,
            "TRYAGAIN" => ErrorCode::TryAgain,
            "UNCERTAIN" => ErrorCode::Uncertain,
            "WRONGPASS" => ErrorCode::WrongPass,
            "WRONGTYPE" => ErrorCode::WrongType,
            _ => ErrorCode::Other,
        }
    }
}

/// A condition that has only the code `ERR`, so that the words after it are the only signal.
///
/// None can get a code of its own: Redis and released versions of Skink send these replies, and client libraries
/// recognize those of Redis by the same words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GenericError {
    /// The server lacks the command or the subcommand.
    UnknownCommand,
    /// The server takes another number of arguments for the command.
    WrongArity,
    /// The server has refused the connection, because it has too many.
    ConnectionLimit,
    /// The result of a statement needs a cursor.
    ResultTooLarge,
}

impl GenericError {
    /// Returns the condition that an error reply reports, if it is one of these.
    pub fn of(error: &str) -> Option<GenericError> {
        if error.starts_with("ERR unknown ") {
            Some(GenericError::UnknownCommand)
        } else if error.starts_with("ERR wrong number of arguments") {
            Some(GenericError::WrongArity)
        } else if error.starts_with("ERR max number of clients") {
            Some(GenericError::ConnectionLimit)
        } else if error.starts_with(RESULT_TOO_LARGE) {
            Some(GenericError::ResultTooLarge)
        } else {
            None
        }
    }
}

/// Returns whether an error reply to a change of slots may be gone when the request is repeated. All have the code `ERR`.
pub fn is_transient_for_slots(error: &str) -> bool {
    use ErrorCode::{ClusterDown, Loading, TryAgain, Uncertain};
    [error, without_code(error)]
        .iter()
        .any(|it| matches!(ErrorCode::of(it), ClusterDown | Loading | TryAgain | Uncertain))
        || [" does not answer: ", "; wait until ", "; try again"].iter().any(|words| error.contains(words))
}

/// Returns the slot, the host and the port that a `MOVED` error names. None of them is validated.
pub(super) fn moved_to(error: &str) -> Option<(u16, &str, &str)> {
    let ["MOVED", slot, target] = error.split(' ').collect::<Vec<_>>()[..] else { return None };
    let (host, port) = target.rsplit_once(':')?;
    Some((slot.parse().ok()?, host, port))
}

/// Returns an error reply without its first word.
pub fn without_code(error: &str) -> &str {
    error.split_once(' ').map_or(error, |(_, message)| message)
}

#[cfg(test)]
mod tests {
    use super::{ErrorCode, GenericError};
    use skink_protocol::redis::RequestError;

    #[test]
    fn code_is_the_whole_first_word() {
        assert_eq!(ErrorCode::of("UNCERTAIN"), ErrorCode::Uncertain);
        assert_eq!(ErrorCode::of("ERR UNCERTAIN is no key"), ErrorCode::Generic);
        for error in ["UNCERTAINTY is high", "ERROR", " ERR x", ""] {
            assert_eq!(ErrorCode::of(error), ErrorCode::Other, "{error}");
        }
    }

    #[test]
    fn recognizes_the_servers_generic_errors() {
        for error in [
            RequestError::UnknownCommand { name: "x".into(), arguments: String::new() },
            RequestError::UnknownSubcommand { subcommand: "x".into(), command: "BACKUP".into() },
            RequestError::Unsupported { kind: "command", name: "x".into(), advice: "" },
        ] {
            assert_eq!(GenericError::of(&error.to_string()), Some(GenericError::UnknownCommand), "{error}");
        }
        let wrong_arity = RequestError::WrongArity("export|deliveries");
        assert_eq!(GenericError::of(&wrong_arity.to_string()), Some(GenericError::WrongArity));
        assert_eq!(GenericError::of(&RequestError::Syntax.to_string()), None);
    }
}
