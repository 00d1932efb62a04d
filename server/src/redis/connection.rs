//! Connection commands such as `HELLO`, `AUTH`, `PING` and `CLIENT`.

use super::arguments::{ArgumentReader, is_keyword};
use super::error::quote;
use super::request::{ClientAttribute, Credentials, Hello, Password};
use super::table::{CommandSpec, Flags, KeyPositions};
use super::{ConnectionRequest, Request, RequestError, catalog, clients};
use crate::resp::{ProtocolVersion, parse_integer};
use bytes::Bytes;

const ANY_TIME: Flags = Flags::FAST.and(Flags::LOADING);
const BEFORE_AUTH: Flags = ANY_TIME.and(Flags::NO_AUTH);
const BEFORE_AUTH_NOT_QUEUED: Flags = BEFORE_AUTH.and(Flags::NOT_QUEUED);
const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);
const NONE: KeyPositions = KeyPositions::NONE;
const GROUP: &str = "connection";

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new("ping [message]", -1, ANY_TIME, NONE, GROUP, "Checks that the server responds.", ping),
    CommandSpec::new("echo message", 2, ANY_TIME, NONE, GROUP, "Returns its argument.", echo),
    CommandSpec::new(
        "hello [version [AUTH username password] [SETNAME name]]",
        -1,
        BEFORE_AUTH,
        NONE,
        GROUP,
        "Negotiates the protocol version and authenticates.",
        hello,
    ),
    CommandSpec::new("auth [username] password", -2, BEFORE_AUTH, NONE, GROUP, "Authenticates the connection.", auth),
    CommandSpec::new("select index", 2, ANY_TIME, NONE, GROUP, "Selects the database; only 0 exists.", select),
    CommandSpec::new("quit", -1, BEFORE_AUTH_NOT_QUEUED, NONE, GROUP, "Closes the connection.", |_| {
        Ok(Request::Connection(ConnectionRequest::Quit))
    }),
    CommandSpec::new("reset", 1, BEFORE_AUTH_NOT_QUEUED, NONE, GROUP, "Resets the connection.", |_| {
        Ok(Request::Connection(ConnectionRequest::Reset))
    }),
    CommandSpec::new("readonly", 1, ANY_TIME, NONE, "cluster", "Accepted, but has no effect.", accept),
    CommandSpec::new("readwrite", 1, ANY_TIME, NONE, "cluster", "Accepted, but has no effect.", accept),
    CommandSpec::new("client", -2, ANY_TIME, NONE, GROUP, "Client connection commands.", catalog::help_request)
        .with_subcommands(&[
            CommandSpec::new("client|id", 2, ANY_TIME, NONE, GROUP, "Returns the connection's ID.", |_| {
                Ok(Request::Connection(ConnectionRequest::ClientId))
            }),
            CommandSpec::new("client|getname", 2, ANY_TIME, NONE, GROUP, "Returns the connection's name.", |_| {
                Ok(Request::Connection(ConnectionRequest::ClientGetName))
            }),
            CommandSpec::new("client|setname name", 3, ANY_TIME, NONE, GROUP, "Names the connection.", client_setname),
            CommandSpec::new(
                "client|setinfo <LIB-NAME name|LIB-VER version>",
                4,
                ANY_TIME,
                NONE,
                GROUP,
                "Reports the client library.",
                client_setinfo,
            ),
            CommandSpec::new(
                "client|no-evict <ON|OFF>",
                3,
                ANY_TIME,
                NONE,
                GROUP,
                "Accepted, but has no effect.",
                accept_switch,
            ),
            CommandSpec::new(
                "client|no-touch <ON|OFF>",
                3,
                ANY_TIME,
                NONE,
                GROUP,
                "Accepted, but has no effect.",
                accept_switch,
            ),
            CommandSpec::new(
                "client|stale-reads <ON|OFF>",
                3,
                ANY_TIME,
                NONE,
                GROUP,
                "Sets whether reads may be served from this replica's possibly stale state.",
                client_stale_reads,
            ),
            CommandSpec::new("client|info", 2, ANY_TIME, NONE, GROUP, "Describes this connection.", |_| {
                Ok(Request::Connection(ConnectionRequest::ClientInfo))
            }),
            CommandSpec::new(
                "client|list [TYPE type|ID id [id ...]]",
                -2,
                ADMIN.and(Flags::UNAUDITED),
                NONE,
                GROUP,
                "Describes this replica's client connections.",
                clients::list,
            ),
            CommandSpec::new(
                "client|kill <ip:port|[ID id] [ADDR ip:port] [LADDR ip:port] [USER username] [TYPE type] \
                 [MAXAGE seconds] [SKIPME yes/no]>",
                -3,
                ADMIN,
                NONE,
                GROUP,
                "Closes the client connections that match all filters.",
                clients::kill,
            ),
            CommandSpec::new("client|help", 2, ANY_TIME, NONE, GROUP, "Lists the subcommands.", catalog::help_request),
        ]),
];

fn ping(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let argument = reader.next();
    reader.end().map_err(|_| reader.wrong_arity())?;
    Ok(Request::Connection(ConnectionRequest::Ping(argument)))
}

fn echo(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    Ok(Request::Connection(ConnectionRequest::Echo(reader.required()?)))
}

fn hello(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let mut hello = Hello::default();
    if let Some(version) = reader.next() {
        hello.version = Some(match parse_integer(&version).ok_or(RequestError::ProtocolVersionNotAnInteger)? {
            2 => ProtocolVersion::Resp2,
            3 => ProtocolVersion::Resp3,
            _ => return Err(RequestError::UnsupportedProtocolVersion),
        });
    }
    match hello_options(&mut reader, &mut hello) {
        Err(error) if hello.auth.is_some() => hello.error = Some(error),
        outcome => outcome?,
    }
    Ok(Request::Connection(ConnectionRequest::Hello(hello)))
}

fn hello_options(reader: &mut ArgumentReader, hello: &mut Hello) -> Result<(), RequestError> {
    while let Some(option) = reader.next() {
        if is_keyword(&option, "AUTH") && reader.len() >= 2 {
            let (user, password) = (reader.required()?, Password::new(reader.required()?));
            hello.auth = Some(Credentials { user: Some(user), password });
        } else if is_keyword(&option, "SETNAME") && reader.len() >= 1 {
            hello.name = Some(visible(reader.required()?).ok_or(RequestError::InvalidClientName)?);
        } else {
            return Err(RequestError::HelloOption(quote(&option)));
        }
    }
    Ok(())
}

fn auth(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let first = reader.required()?;
    let credentials = match reader.next() {
        None => Credentials { user: None, password: Password::new(first) },
        Some(password) => Credentials { user: Some(first), password: Password::new(password) },
    };
    reader.end()?;
    Ok(Request::Connection(ConnectionRequest::Auth(credentials)))
}

fn select(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let number = reader.integer()?;
    let number = i32::try_from(number).map_err(|_| RequestError::DatabaseOutOfRange)?;
    Ok(Request::Connection(ConnectionRequest::Select(number)))
}

fn client_setname(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let name = visible(reader.required()?).ok_or(RequestError::InvalidClientName)?;
    Ok(Request::Connection(ConnectionRequest::ClientSetName(name)))
}

fn client_setinfo(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let option = reader.required()?;
    let (attribute, name) = if is_keyword(&option, "LIB-NAME") {
        (ClientAttribute::LibraryName, "lib-name")
    } else if is_keyword(&option, "LIB-VER") {
        (ClientAttribute::LibraryVersion, "lib-ver")
    } else {
        return Err(RequestError::UnknownClientAttribute(quote(&option)));
    };
    let value = visible(reader.required()?).ok_or(RequestError::InvalidClientAttribute(name))?;
    Ok(Request::Connection(ConnectionRequest::ClientSetInfo { attribute, value }))
}

/// Returns the text if it is all visible ASCII. Redis requires this because client lists are space- and line-separated.
fn visible(text: Bytes) -> Option<Bytes> {
    text.iter().all(u8::is_ascii_graphic).then_some(text)
}

fn accept(_: ArgumentReader) -> Result<Request, RequestError> {
    Ok(Request::Connection(ConnectionRequest::Accepted))
}

fn accept_switch(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    switch(&mut reader)?;
    accept(reader)
}

fn client_stale_reads(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    Ok(Request::Connection(ConnectionRequest::ClientStaleReads(switch(&mut reader)?)))
}

/// `ON` or `OFF`.
fn switch(reader: &mut ArgumentReader) -> Result<bool, RequestError> {
    match reader.required()? {
        switch if is_keyword(&switch, "ON") => Ok(true),
        switch if is_keyword(&switch, "OFF") => Ok(false),
        _ => Err(RequestError::Syntax),
    }
}
