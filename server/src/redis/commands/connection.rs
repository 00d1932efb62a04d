//! Connection commands such as `HELLO`, `AUTH`, `PING` and `CLIENT`.

use super::clients;
use crate::redis::arguments::{ArgumentReader, is_keyword};
use crate::redis::error::{invalid, quote};
use crate::redis::key_specs::NONE;
use crate::redis::request::{ClientAttribute, Credentials, Hello, Password};
use crate::redis::table::Release::{V0_2, V0_3};
use crate::redis::table::{CommandSpec, Flags, Parsed};
use crate::redis::{ConnectionRequest, Request, RequestError, command_info};
use crate::resp::{ProtocolVersion, parse_integer};
use bytes::Bytes;

const ANY_TIME: Flags = Flags::FAST.and(Flags::LOADING);
const BEFORE_AUTH: Flags = ANY_TIME.and(Flags::NO_AUTH);
const BEFORE_AUTH_NOT_QUEUED: Flags = BEFORE_AUTH.and(Flags::NOT_QUEUED);
const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);
const GROUP: &str = "connection";

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new(V0_2, "ping [message]", -1, ANY_TIME, NONE, GROUP, "Checks that the server responds.", ping),
    CommandSpec::new(V0_2, "echo message", 2, ANY_TIME, NONE, GROUP, "Returns its argument.", echo),
    CommandSpec::new(
        V0_2,
        "hello [version [AUTH username password] [SETNAME name]]",
        -1,
        BEFORE_AUTH,
        NONE,
        GROUP,
        "Negotiates the protocol version and authenticates.",
        hello,
    ),
    CommandSpec::new(
        V0_2,
        "auth [username] password",
        -2,
        BEFORE_AUTH,
        NONE,
        GROUP,
        "Authenticates the connection.",
        auth,
    ),
    CommandSpec::new(V0_2, "select index", 2, ANY_TIME, NONE, GROUP, "Selects a database, from 0 to 15.", select),
    CommandSpec::new(V0_2, "quit", -1, BEFORE_AUTH_NOT_QUEUED, NONE, GROUP, "Closes the connection.", |_| {
        Ok(Request::Connection(ConnectionRequest::Quit))
    }),
    CommandSpec::new(V0_2, "reset", 1, BEFORE_AUTH_NOT_QUEUED, NONE, GROUP, "Resets the connection.", |_| {
        Ok(Request::Connection(ConnectionRequest::Reset))
    }),
    CommandSpec::new(V0_2, "readonly", 1, ANY_TIME, NONE, "cluster", "Accepted, but has no effect.", accept),
    CommandSpec::new(V0_2, "readwrite", 1, ANY_TIME, NONE, "cluster", "Accepted, but has no effect.", accept),
    CommandSpec::new(
        V0_2,
        "client",
        -2,
        ANY_TIME,
        NONE,
        GROUP,
        "Client connection commands.",
        command_info::help_request,
    )
    .with_subcommands(&[
        CommandSpec::new(V0_2, "client|id", 2, ANY_TIME, NONE, GROUP, "Returns the connection's ID.", |_| {
            Ok(Request::Connection(ConnectionRequest::ClientId))
        }),
        CommandSpec::new(V0_2, "client|getname", 2, ANY_TIME, NONE, GROUP, "Returns the connection's name.", |_| {
            Ok(Request::Connection(ConnectionRequest::ClientGetName))
        }),
        CommandSpec::new(
            V0_2,
            "client|setname name",
            3,
            ANY_TIME,
            NONE,
            GROUP,
            "Names the connection.",
            client_setname,
        ),
        CommandSpec::new(
            V0_2,
            "client|setinfo <LIB-NAME name|LIB-VER version>",
            4,
            ANY_TIME,
            NONE,
            GROUP,
            "Reports the client library.",
            client_setinfo,
        ),
        CommandSpec::new(
            V0_2,
            "client|no-evict <ON|OFF>",
            3,
            ANY_TIME,
            NONE,
            GROUP,
            "Accepted, but has no effect.",
            accept_switch,
        )
        .in_categories(&["admin", "slow", "dangerous", "connection"]),
        CommandSpec::new(
            V0_2,
            "client|no-touch <ON|OFF>",
            3,
            ANY_TIME,
            NONE,
            GROUP,
            "Accepted, but has no effect.",
            accept_switch,
        ),
        CommandSpec::new(
            V0_2,
            "client|stale-reads <ON|OFF>",
            3,
            ANY_TIME,
            NONE,
            GROUP,
            "Sets whether reads may be served from this replica's possibly stale state.",
            client_stale_reads,
        ),
        CommandSpec::new(V0_2, "client|info", 2, ANY_TIME, NONE, GROUP, "Describes this connection.", |_| {
            Ok(Request::Connection(ConnectionRequest::ClientInfo))
        }),
        CommandSpec::new(
            V0_2,
            "client|list [TYPE type|ID id [id ...]]",
            -2,
            ADMIN.and(Flags::UNAUDITED),
            NONE,
            GROUP,
            "Describes this replica's client connections.",
            clients::list,
        ),
        CommandSpec::new(
            V0_2,
            "client|kill <ip:port|[ID id] [ADDR ip:port] [LADDR ip:port] [USER username] [TYPE type] \
                 [MAXAGE seconds] [SKIPME yes/no]>",
            -3,
            ADMIN,
            NONE,
            GROUP,
            "Closes the client connections that match all filters.",
            clients::kill,
        ),
        CommandSpec::new(
            V0_3,
            "client|unblock id [TIMEOUT|ERROR]",
            -3,
            ADMIN,
            NONE,
            GROUP,
            "Ends a client's wait in a blocking command.",
            clients::unblock,
        ),
        CommandSpec::new(
            V0_2,
            "client|help",
            2,
            ANY_TIME,
            NONE,
            GROUP,
            "Lists the subcommands.",
            command_info::help_request,
        ),
    ]),
];

fn ping(mut reader: ArgumentReader) -> Parsed {
    let argument = reader.next();
    reader.end().map_err(|_| reader.wrong_arity())?;
    Ok(Request::Connection(ConnectionRequest::Ping(argument)))
}

fn echo(mut reader: ArgumentReader) -> Parsed {
    Ok(Request::Connection(ConnectionRequest::Echo(reader.required()?)))
}

fn hello(mut reader: ArgumentReader) -> Parsed {
    let mut hello = Hello::default();
    if let Some(version) = reader.next() {
        hello.version = Some(
            match parse_integer(&version).ok_or(invalid("Protocol version is not an integer or out of range"))? {
                2 => ProtocolVersion::Resp2,
                3 => ProtocolVersion::Resp3,
                _ => return Err(RequestError::UnsupportedProtocolVersion),
            },
        );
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
            hello.name = Some(
                visible(reader.required()?)
                    .ok_or(invalid("Client names cannot contain spaces, newlines or special characters."))?,
            );
        } else {
            return Err(invalid(format!("Syntax error in HELLO option '{}'", quote(&option))));
        }
    }
    Ok(())
}

fn auth(mut reader: ArgumentReader) -> Parsed {
    let first = reader.required()?;
    let credentials = match reader.next() {
        None => Credentials { user: None, password: Password::new(first) },
        Some(password) => Credentials { user: Some(first), password: Password::new(password) },
    };
    reader.end()?;
    Ok(Request::Connection(ConnectionRequest::Auth(credentials)))
}

fn select(mut reader: ArgumentReader) -> Parsed {
    Ok(Request::Connection(ConnectionRequest::Select(reader.database()?)))
}

fn client_setname(mut reader: ArgumentReader) -> Parsed {
    let name = visible(reader.required()?)
        .ok_or(invalid("Client names cannot contain spaces, newlines or special characters."))?;
    Ok(Request::Connection(ConnectionRequest::ClientSetName(name)))
}

fn client_setinfo(mut reader: ArgumentReader) -> Parsed {
    let option = reader.required()?;
    let (attribute, name) = if is_keyword(&option, "LIB-NAME") {
        (ClientAttribute::LibraryName, "lib-name")
    } else if is_keyword(&option, "LIB-VER") {
        (ClientAttribute::LibraryVersion, "lib-ver")
    } else {
        return Err(invalid(format!("Unrecognized option '{}'", quote(&option))));
    };
    let value = visible(reader.required()?)
        .ok_or_else(|| invalid(format!("{name} cannot contain spaces, newlines or special characters.")))?;
    Ok(Request::Connection(ConnectionRequest::ClientSetInfo { attribute, value }))
}

/// Returns the text if it is all visible ASCII. Redis requires this because client lists are space- and line-separated.
fn visible(text: Bytes) -> Option<Bytes> {
    text.iter().all(u8::is_ascii_graphic).then_some(text)
}

fn accept(_: ArgumentReader) -> Parsed {
    Ok(Request::Connection(ConnectionRequest::Accepted))
}

fn accept_switch(mut reader: ArgumentReader) -> Parsed {
    switch(&mut reader)?;
    accept(reader)
}

fn client_stale_reads(mut reader: ArgumentReader) -> Parsed {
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
