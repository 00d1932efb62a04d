//! Requests the next page of a pinned state while the caller uses the present one. Such a request has the same reply
//! whenever it is sent.

use super::{Budget, Client, ClientError, Reply, encode};
use std::collections::VecDeque;

/// The most replies that wait for their request. A query interleaves a few scans, and abandons some.
const MAX_ARRIVED: usize = 4;

/// The early requests of one client. All its other requests must pass here too.
#[derive(Debug, Default)]
pub struct ReadAhead {
    /// The request whose reply is on its way.
    sent: Option<Vec<u8>>,
    /// The newest is first.
    arrived: VecDeque<(Vec<u8>, Reply)>,
}

impl ReadAhead {
    /// Sends a request whose reply will probably be needed, unless another one is on its way.
    ///
    /// # Errors
    /// Fails if the connection does.
    pub fn announce(&mut self, client: &mut Client, arguments: &[&[u8]]) -> Result<(), ClientError> {
        if self.sent.is_none() {
            client.send(arguments)?;
            self.sent = Some(encode(arguments));
        }
        Ok(())
    }

    /// Returns the reply to a request, and sends that unless it was announced.
    ///
    /// # Errors
    /// Fails if the connection does.
    pub fn request(&mut self, client: &mut Client, arguments: &[&[u8]]) -> Result<Reply, ClientError> {
        let request = encode(arguments);
        if !self.arrived.iter().any(|(other, _)| *other == request)
            && let Some(sent) = self.sent.take()
        {
            self.arrived.truncate(MAX_ARRIVED - 1);
            self.arrived.push_front((sent, client.exchange(&mut Budget::default())?));
        }
        if let Some(reply) = self.take(|other, _| other == request) {
            return Ok(reply);
        }
        Ok(match client.request(arguments)? {
            // An early request that has failed may have ended the pinned state, and knows why.
            error @ Reply::Error(_) => self.take(|_, reply| matches!(reply, Reply::Error(_))).unwrap_or(error),
            reply => reply,
        })
    }

    fn take(&mut self, is_it: impl Fn(&[u8], &Reply) -> bool) -> Option<Reply> {
        let at = self.arrived.iter().position(|(request, reply)| is_it(request, reply))?;
        self.arrived.remove(at).map(|(_, reply)| reply)
    }
}
