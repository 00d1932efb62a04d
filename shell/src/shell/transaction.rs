//! `MULTI` and `WATCH`, which belong to a connection: the shell makes a new one without being asked, and what was meant for a
//! transaction must not be executed there by itself.

use crate::client::Reply;

/// What the server holds for this shell's connection.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Transaction {
    is_begun: bool,
    is_watching: bool,
    /// It went with its connection, and whoever types has not said yet that they know.
    is_lost: bool,
}

/// What becomes of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// It goes to the server.
    Send,
    /// It gives up what was lost.
    Done,
    /// It is refused, for this reason.
    Refused(&'static str),
}

fn is(name: &[u8], names: &[&str]) -> bool {
    names.iter().any(|other| name.eq_ignore_ascii_case(other.as_bytes()))
}

impl Transaction {
    /// Whether commands were queued, or may be, that wait for `EXEC`.
    pub fn is_begun(self) -> bool {
        self.is_begun
    }

    /// Decides on a request by the name of its command.
    pub fn admit(&mut self, name: &[u8]) -> Admission {
        if !self.is_lost {
            return Admission::Send;
        }
        if is(name, &["DISCARD", "RESET"]) || is(name, &["UNWATCH"]) && !self.is_begun {
            *self = Transaction::default();
            return Admission::Done;
        }
        Admission::Refused(
            "ERR what MULTI or WATCH began went with the connection, and nothing of it has happened; type DISCARD, and begin again",
        )
    }

    /// A request was answered.
    pub fn answered(&mut self, name: &[u8], reply: &Reply) {
        let is_ok = matches!(reply, Reply::Status(text) if text == "OK");
        if is(name, &["RESET"]) || self.is_begun && (is(name, &["EXEC"]) || is(name, &["DISCARD"]) && is_ok) {
            *self = Transaction::default();
        } else if is_ok {
            self.is_begun |= is(name, &["MULTI"]);
            self.is_watching = (self.is_watching || is(name, &["WATCH"])) && !is(name, &["UNWATCH"]);
        }
    }

    /// The connection failed with this request.
    pub fn broken(&mut self, name: &[u8]) {
        if self.is_begun && is(name, &["EXEC", "DISCARD"]) {
            *self = Transaction::default();
        } else {
            // What follows on the next lines counts on it, too.
            self.is_begun |= is(name, &["MULTI"]);
            self.is_lost = self.is_begun || self.is_watching || is(name, &["WATCH"]);
        }
    }
}

/// What went wrong, where the reply to a command is no error and says so all the same.
pub fn failure(name: &[u8], reply: &Reply) -> Option<String> {
    let is_exec = is(name, &["EXEC"]);
    let (part, whole) = if is_exec { ("command", "transaction") } else { ("statement", "text") };
    match reply {
        _ if !is_exec && !is(name, &["STATEMENT"]) => None,
        Reply::Null if is_exec => {
            Some("ERR the transaction was not executed, as a key that is watched has changed".into())
        }
        Reply::Array(replies) => replies.iter().zip(1..).find_map(|(reply, number)| match reply {
            Reply::Error(error) => Some(format!("{error} ({part} {number} of the {whole}; the others were executed)")),
            _ => None,
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{Admission, Reply, Transaction, failure};

    #[test]
    fn an_error_among_the_results_of_a_text_is_a_failure_and_a_missing_key_is_none() {
        let results = Reply::Array(vec![Reply::Null, Reply::Error("NOTFOUND k".into())]);
        let said = failure(b"statement", &results);
        assert_eq!(said.as_deref(), Some("NOTFOUND k (statement 2 of the text; the others were executed)"));
        assert_eq!(failure(b"statement", &Reply::Null), None);
    }

    /// Requests that are answered, then one with which the connection fails.
    fn after(answered: &[&str], broken: &str) -> Transaction {
        let mut transaction = Transaction::default();
        answered.iter().for_each(|name| transaction.answered(name.as_bytes(), &Reply::Status("OK".into())));
        transaction.broken(broken.as_bytes());
        transaction
    }

    #[test]
    fn nothing_is_sent_for_a_transaction_that_went_with_its_connection() {
        for (answered, broken) in
            [(&["multi"][..], "INCRBY"), (&["WATCH", "GET"], "MULTI"), (&[], "MULTI"), (&[], "WATCH")]
        {
            let mut transaction = after(answered, broken);
            for name in ["INCRBY", "STATEMENT", "MULTI", "EXEC"] {
                assert!(matches!(transaction.admit(name.as_bytes()), Admission::Refused(_)), "{answered:?} {name}");
            }
            assert_eq!(transaction.admit(b"discard"), Admission::Done);
            assert_eq!(transaction.admit(b"INCRBY"), Admission::Send);
        }
    }

    #[test]
    fn what_was_over_is_not_missed() {
        for (answered, broken) in
            [(&["WATCH", "MULTI", "EXEC"][..], "GET"), (&["WATCH", "UNWATCH"], "GET"), (&["MULTI"], "EXEC")]
        {
            assert_eq!(after(answered, broken).admit(b"GET"), Admission::Send, "{answered:?}");
        }
    }
}
