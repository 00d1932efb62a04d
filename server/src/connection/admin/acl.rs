//! The replies to the `ACL` command.

use crate::auth::denials::{Denial, DenialEntry};
use crate::auth::needs::Needs;
use crate::auth::selector::Selector;
use crate::auth::user::User;
use crate::context::ServerContext;
use crate::gate;
use crate::redis::{self, AclRequest, CATEGORIES, ConnectionRequest, Request, RequestError, table};
use crate::resp::{Arguments, Frame};
use crate::statement::{self, Limits};
use bytes::Bytes;
use skink_engine::key::Space;
use std::time::{SystemTime, UNIX_EPOCH};

const NO_FILE: &str = "ERR this server has no ACL file; start it with --acl-file";

/// Executes a subcommand for `caller`, and returns the reply.
pub(crate) fn reply(server: &ServerContext, caller: &User, request: AclRequest) -> Frame {
    let access = &server.access;
    match request {
        AclRequest::WhoAmI => Frame::bulk(caller.name().to_string()),
        AclRequest::Users => strings(access.users().iter().map(|user| user.name().to_string())),
        AclRequest::List => strings(access.users().iter().map(|user| user.line())),
        AclRequest::GetUser(name) => access.users().get(&name).map_or(Frame::Null, |user| describe(user)),
        AclRequest::Categories(None) => strings(CATEGORIES),
        AclRequest::Categories(Some(category)) => strings(
            table::with_subcommands().filter(|spec| redis::is_in_category(spec, category)).map(|spec| spec.name),
        ),
        AclRequest::Log(count) => {
            let shows_keys = caller.check(&Needs::read_all_keys()).is_ok();
            Frame::Array(access.denials.latest(count).into_iter().map(|entry| log_entry(entry, shows_keys)).collect())
        }
        AclRequest::GeneratePassword(digits) => {
            Frame::bulk((0..digits).map(|_| format!("{:x}", rand::random::<u8>() % 16)).collect::<String>())
        }
        AclRequest::DryRun { user, arguments } => match access.users().get(&user) {
            Some(user) => dry_run(user, *arguments).unwrap_or_else(|error| Frame::error(error.to_string())),
            None => Frame::error(format!("ERR User '{}' not found", user[..user.len().min(128)].escape_ascii())),
        },
    }
}

/// Executes `ACL LOAD`, and returns the reply.
pub(crate) fn load(server: &ServerContext) -> Frame {
    if server.config.users.is_none() {
        return Frame::error(NO_FILE);
    }
    match server.access.reload() {
        Ok(()) => Frame::OK,
        Err(error) => Frame::error(format!("ERR {error}; the previous users stay in force")),
    }
}

fn strings(items: impl IntoIterator<Item = impl Into<Bytes>>) -> Frame {
    Frame::Array(items.into_iter().map(Frame::bulk).collect())
}

fn map(fields: impl IntoIterator<Item = (&'static str, Frame)>) -> Frame {
    Frame::Map(fields.into_iter().map(|(name, value)| (Frame::bulk(name), value)).collect())
}

fn describe(user: &User) -> Frame {
    let mut selectors = user.selectors().iter().map(|selector: &Selector| {
        [
            ("commands", Frame::bulk(selector.command_rules())),
            ("keys", Frame::bulk(selector.key_rules())),
            ("channels", Frame::bulk(selector.channel_rules())),
        ]
    });
    let mut fields = vec![
        ("flags", Frame::Set(user.flags().map(Frame::bulk).collect())),
        ("passwords", strings(user.password_hashes())),
    ];
    fields.extend(selectors.next().into_iter().flatten());
    fields.push(("selectors", Frame::Array(selectors.map(map).collect())));
    map(fields)
}

fn log_entry(entry: DenialEntry, shows_keys: bool) -> Frame {
    let unix_ms = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64;
    let object = match &entry.denial {
        Denial::Login => Frame::bulk("AUTH"),
        Denial::Command(name) => Frame::bulk(name.to_string()),
        Denial::Key(key) if shows_keys => Frame::bulk(key.clone()),
        Denial::Key(_) => Frame::bulk("(hidden)"),
        Denial::Channel(name) => Frame::bulk(name.clone()),
        Denial::Range => Frame::bulk("(range)"),
        Denial::AllKeys { .. } => Frame::bulk("(all keys)"),
    };
    map([
        ("count", Frame::Integer(entry.count as i64)),
        ("reason", Frame::bulk(entry.denial.reason())),
        ("context", Frame::bulk(entry.context)),
        ("object", object),
        ("username", Frame::bulk(entry.user)),
        ("age-seconds", Frame::Double(entry.last.elapsed().unwrap_or_default().as_millis() as f64 / 1000.0)),
        ("client-info", Frame::bulk(entry.client.trim_end().to_string())),
        ("entry-id", Frame::Integer(entry.id as i64)),
        ("timestamp-created", Frame::Integer(unix_ms(entry.first))),
        ("timestamp-last-updated", Frame::Integer(unix_ms(entry.last))),
    ])
}

/// Answers with OK, or with the reason why the user may not send this request.
fn dry_run(user: &User, arguments: Arguments) -> Result<Frame, RequestError> {
    let spec = redis::find(&arguments)?;
    // Permissions depend on neither the database nor the hashes of the keys.
    let request = spec.parse(arguments).map(|request| request.planned(Space::DEFAULT, 0));
    let mut result = gate::check_permissions(Some(user), spec, &request);
    if result.is_ok()
        && let Request::Connection(ConnectionRequest::Statement { text, .. }, _) = request?
    {
        let Ok(statements) = statement::parse_script(&text, Limits::default()) else {
            return Err(RequestError::Syntax);
        };
        result = statements.iter().flat_map(Needs::of_statement).try_for_each(|needs| user.check(&needs));
    }
    Ok(match result {
        Ok(()) => Frame::OK,
        Err(denial) => Frame::bulk(denial.details(user.name())),
    })
}
