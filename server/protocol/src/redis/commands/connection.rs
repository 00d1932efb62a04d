//! Connection commands such as `HELLO`, `AUTH`, `PING` and `CLIENT`.

use super::clients;
use crate::redis::arguments::{ArgumentReader, is_keyword};
use crate::redis::error::{invalid, quote};
use crate::redis::request::{ClientAttribute, Credentials, Hello, Password, ReplyMode};
use crate::redis::rules::{AFTER_ALL, AT_ONCE, InMulti, LOCAL, REPORT, Rules, WaitsFor};
use crate::redis::table::Release::{self, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7};
use crate::redis::table::{CommandSpec, Flags, Requested, Row, Secrets};
use crate::redis::{ConnectionRequest, LocalRequest, RequestError, ServerQuery};
use crate::resp::{Frame, ProtocolVersion, parse_integer};
use bytes::Bytes;

const ANY_TIME: Flags = Flags::FAST.and(Flags::LOADING);
const BEFORE_AUTH: Flags = ANY_TIME.and(Flags::NO_AUTH).and(Flags::SENTINEL);
const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);
/// The denials and flushes of a script are recorded under the user that the connection has when it ends.
const LOGIN: Rules = Rules::after(WaitsFor::Scripts).in_multi(InMulti::Queued);

const fn row(since: Release, usage: &'static str, arity: i32, flags: Flags) -> Row {
    Row { since, group: "connection", usage, arity, flags }
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(V0_2, "ping [message]", -1, ANY_TIME.and(Flags::SENTINEL)).runs(
        LOCAL.in_scripts().when_subscribed(),
        "Checks that the server responds.",
        ping,
    ),
    row(V0_2, "echo message", 2, ANY_TIME).runs(LOCAL.in_scripts(), "Returns its argument.", echo),
    row(V0_2, "hello [version [AUTH username password] [SETNAME name]]", -1, BEFORE_AUTH)
        .runs(AFTER_ALL, "Negotiates the protocol version and authenticates.", hello)
        .with_secrets(Secrets::From(1)),
    row(V0_2, "auth [username] password", -2, BEFORE_AUTH)
        .runs(LOGIN, "Authenticates the connection.", auth)
        .with_secrets(Secrets::From(1)),
    row(V0_2, "select index", 2, ANY_TIME.and(Flags::SELECTS_DATABASE).and(Flags::SENTINEL)).runs(
        LOCAL.in_scripts(),
        "Selects a database, from 0 to 15.",
        select,
    ),
    row(V0_2, "quit", -1, BEFORE_AUTH)
        .runs(AT_ONCE.in_multi(InMulti::Runs).when_subscribed(), "Closes the connection.", |_| {
            Ok(ConnectionRequest::Quit)
        })
        .with_secrets(Secrets::From(1)),
    row(V0_2, "reset", 1, BEFORE_AUTH).runs(
        AFTER_ALL.in_multi(InMulti::Runs).when_subscribed(),
        "Resets the connection.",
        |_| Ok(ConnectionRequest::Reset),
    ),
    row(V0_2, "readonly", 1, ANY_TIME).in_group("cluster").runs(
        LOCAL.in_scripts(),
        "Accepted, but has no effect.",
        accept,
    ),
    row(V0_2, "readwrite", 1, ANY_TIME).in_group("cluster").runs(
        LOCAL.in_scripts(),
        "Accepted, but has no effect.",
        accept,
    ),
    row(V0_5, "asking", 1, Flags::FAST).in_group("cluster").runs(
        LOCAL.in_scripts(),
        "Accepted with --shard or --redis-cluster, but has no effect.",
        |_| Ok(ServerQuery::Asking.into()),
    ),
    row(V0_2, "client", -2, ANY_TIME.and(Flags::SENTINEL)).container("Client connection commands.", CLIENT_SUBCOMMANDS),
];

const CLIENT_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_2, "client|id", 2, ANY_TIME)
        .runs(LOCAL, "Returns the connection's ID.", |_| Ok(LocalRequest::ClientId.into())),
    row(V0_2, "client|getname", 2, ANY_TIME)
        .runs(REPORT, "Returns the connection's name.", |_| Ok(LocalRequest::ClientGetName.into())),
    row(V0_2, "client|setname name", 3, ANY_TIME).runs(LOCAL, "Names the connection.", client_setname),
    row(V0_2, "client|setinfo <LIB-NAME name|LIB-VER version>", 4, ANY_TIME).runs(
        LOCAL,
        "Reports the client library.",
        client_setinfo,
    ),
    row(V0_7, "client|capa capability [capability ...]", -3, ANY_TIME).runs(
        LOCAL,
        "Accepted, but has no effect.",
        accept,
    ),
    row(V0_2, "client|no-evict <ON|OFF>", 3, ANY_TIME)
        .runs(LOCAL, "Accepted, but has no effect.", accept_switch)
        .in_categories(&["admin", "slow", "dangerous", "connection"]),
    row(V0_2, "client|no-touch <ON|OFF>", 3, ANY_TIME).runs(LOCAL, "Accepted, but has no effect.", accept_switch),
    row(
        V0_6,
        "client|tracking <ON|OFF> [REDIRECT id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
        -3,
        ANY_TIME,
    )
    .runs(
        AFTER_ALL,
        "Turns the invalidation messages for a client-side cache on or off.",
        super::tracking::tracking,
    ),
    row(V0_6, "client|caching <YES|NO>", 3, ANY_TIME).runs(
        AT_ONCE.in_multi(InMulti::Ignored),
        "Says whether to track the keys of the next command or transaction.",
        super::tracking::caching,
    ),
    row(V0_6, "client|getredir", 2, ANY_TIME).runs(
        LOCAL,
        "Returns the ID of the connection that gets this one's invalidations.",
        |_| Ok(LocalRequest::ClientGetRedirect.into()),
    ),
    row(V0_6, "client|trackinginfo", 2, ANY_TIME)
        .runs(REPORT, "Returns the options of tracking.", |_| Ok(LocalRequest::ClientTrackingInfo.into())),
    row(V0_4, "client|reply <ON|OFF|SKIP>", 3, ANY_TIME).runs(
        AT_ONCE,
        "Turns replies on or off, or skips the next one.",
        client_reply,
    ),
    row(V0_2, "client|stale-reads <ON|OFF>", 3, ANY_TIME).runs(
        AT_ONCE,
        "Sets whether reads may be served from this replica's possibly stale state.",
        client_stale_reads,
    ),
    row(V0_2, "client|info", 2, ANY_TIME)
        .runs(REPORT, "Describes this connection.", |_| Ok(LocalRequest::ClientInfo.into())),
    row(V0_2, "client|list [TYPE type|ID id [id ...]]", -2, ADMIN.and(Flags::UNAUDITED)).runs(
        AFTER_ALL.in_multi(InMulti::QueuedWithLongReply),
        "Describes the client connections.",
        clients::list,
    ),
    row(
        V0_2,
        "client|kill <ip:port|[ID id] [ADDR ip:port] [LADDR ip:port] [USER username] [TYPE type] \
                 [MAXAGE seconds] [SKIPME yes/no]>",
        -3,
        ADMIN,
    )
    .runs(AFTER_ALL, "Closes the client connections that match all filters.", clients::kill),
    row(V0_3, "client|unblock id [TIMEOUT|ERROR]", -3, ADMIN).runs(
        AFTER_ALL,
        "Ends a client's wait in a blocking command.",
        clients::unblock,
    ),
    row(V0_2, "client|help", 2, ANY_TIME).help(),
];

fn ping(mut reader: ArgumentReader) -> Requested {
    let argument = reader.next();
    reader.end().map_err(|_| reader.wrong_arity())?;
    Ok(ServerQuery::Ping(argument).into())
}

fn echo(mut reader: ArgumentReader) -> Requested {
    Ok(ServerQuery::Constant(Frame::Bulk(reader.required()?)).into())
}

fn hello(mut reader: ArgumentReader) -> Requested {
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
    Ok(ConnectionRequest::Hello(Box::new(hello)))
}

fn auth(mut reader: ArgumentReader) -> Requested {
    let first = reader.required()?;
    let credentials = match reader.next() {
        None => Credentials { user: None, password: Password::new(first) },
        Some(password) => Credentials { user: Some(first), password: Password::new(password) },
    };
    reader.end()?;
    Ok(LocalRequest::Auth(credentials).into())
}

fn select(mut reader: ArgumentReader) -> Requested {
    Ok(LocalRequest::Select(reader.database()?).into())
}

fn client_setname(mut reader: ArgumentReader) -> Requested {
    let name = visible(reader.required()?)
        .ok_or(invalid("Client names cannot contain spaces, newlines or special characters."))?;
    Ok(LocalRequest::ClientSetName(name).into())
}

fn client_setinfo(mut reader: ArgumentReader) -> Requested {
    let option = reader.required()?;
    let attribute = if is_keyword(&option, "LIB-NAME") {
        ClientAttribute::LibraryName
    } else if is_keyword(&option, "LIB-VER") {
        ClientAttribute::LibraryVersion
    } else {
        return Err(invalid(format!("Unrecognized option '{}'", quote(&option))));
    };
    let value = visible(reader.required()?)
        .ok_or_else(|| invalid(format!("{} cannot contain spaces, newlines or special characters.", quote(&option))))?;
    Ok(LocalRequest::ClientSetInfo { attribute, value }.into())
}

/// Returns the text if it is all visible ASCII. Redis requires this because client lists are space- and line-separated.
fn visible(text: Bytes) -> Option<Bytes> {
    text.iter().all(u8::is_ascii_graphic).then_some(text)
}

fn accept(_: ArgumentReader) -> Requested {
    Ok(ServerQuery::Constant(Frame::OK).into())
}

fn accept_switch(mut reader: ArgumentReader) -> Requested {
    switch(&mut reader)?;
    accept(reader)
}

fn client_reply(mut reader: ArgumentReader) -> Requested {
    Ok(ConnectionRequest::ClientReply(match reader.required()? {
        mode if is_keyword(&mode, "ON") => ReplyMode::On,
        mode if is_keyword(&mode, "OFF") => ReplyMode::Off,
        mode if is_keyword(&mode, "SKIP") => ReplyMode::Skip,
        _ => return Err(RequestError::Syntax),
    }))
}

fn client_stale_reads(mut reader: ArgumentReader) -> Requested {
    Ok(ConnectionRequest::ClientStaleReads(switch(&mut reader)?))
}

/// `ON` or `OFF`.
fn switch(reader: &mut ArgumentReader) -> Result<bool, RequestError> {
    match reader.required()? {
        switch if is_keyword(&switch, "ON") => Ok(true),
        switch if is_keyword(&switch, "OFF") => Ok(false),
        _ => Err(RequestError::Syntax),
    }
}
