//! `HELLO`, on the data port and on the Sentinel port.

use super::auth::Auth;
use crate::connection::pipeline::input::Input;
use crate::context::ServerContext;
use crate::net::Port;
use crate::redis::{Hello, REDIS_VERSION};
use crate::resp::{Frame, ProtocolVersion};

const NEEDS_AUTH: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
    <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at \
    the same time";

/// Checks the credentials of `HELLO`. The error is the reply.
pub(crate) fn check(hello: &Hello, auth: &mut Auth, input: &mut Input) -> Result<(), Frame> {
    let reply = hello.auth.as_ref().map_or(Frame::OK, |credentials| auth.authenticate(credentials, input));
    if reply != Frame::OK {
        return Err(reply);
    }
    if auth.is_authenticated() { Ok(()) } else { Err(Frame::error(NEEDS_AUTH)) }
}

/// Returns the reply for the connection with this ID.
pub(crate) fn reply(server: &ServerContext, port: Port, version: ProtocolVersion, id: u64) -> Frame {
    let mut fields = vec![
        ("server", Frame::bulk("redis")),
        ("version", Frame::bulk(REDIS_VERSION)),
        ("proto", Frame::Integer(version.number())),
        ("id", Frame::Integer(id as i64)),
    ];
    match port {
        Port::Data => {
            let role = if server.role().is_master() { "master" } else { "replica" };
            fields.extend([("mode", Frame::bulk(server.mode())), ("role", Frame::bulk(role))]);
        }
        Port::Sentinel => fields.push(("mode", Frame::bulk("sentinel"))),
    }
    fields.push(("modules", Frame::Array(Vec::new())));
    Frame::Map(fields.into_iter().map(|(name, value)| (Frame::bulk(name), value)).collect())
}
