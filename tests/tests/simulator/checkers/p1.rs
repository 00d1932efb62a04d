//! P1: a retired cluster serves nothing. No request succeeds that begins after some replica has executed the retirement
//! and ends before the operator asks to cancel it, because a part could have been activated in that time.

/// Times are logical timestamps of the history.
#[derive(Debug, Default)]
pub struct Retirement {
    /// Since when the cluster is known to be retired.
    since: Option<u64>,
    /// The requests that were refused in such a time.
    pub refused: u64,
}

impl Retirement {
    pub fn begin(&mut self, now: u64) {
        self.since = Some(now);
    }

    pub fn end(&mut self) {
        self.since = None;
    }

    /// Checks a request that is answered now.
    pub fn check(&mut self, invoked: u64, is_refused: bool) -> Result<(), String> {
        match self.since {
            Some(since) if since < invoked && !is_refused => {
                Err(format!("P1: a request from {invoked} was served, but the cluster is retired since {since}"))
            }
            since => {
                self.refused += u64::from(since.is_some() && is_refused);
                Ok(())
            }
        }
    }
}
