//! The read-only web console: static files that are embedded in the binary, and the JSON that they poll.
//!
//! | path | answers | needs the permission for |
//! | --- | --- | --- |
//! | `/` and the files in `console/assets` | the page | `SHOW STATUS` |
//! | `/api/status` | the verdict, replicas, vitals, alarms, recent trouble, recovery and segments | `SHOW STATUS` |
//! | `/api/queues` | the job queues | `SHOW QUEUES` |
//! | `/api/history` | the latest events | `SHOW HISTORY` |
//!
//! The page draws its charts from `/metrics`. Of keys and values, it gets only what `SHOW QUEUES` shows.

mod access;
mod api;

pub(super) use access::Visitor;

use crate::context::ServerContext;
use crate::statement::ShowTopic;
use access::Refusal;
use hyper::body::Bytes;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Response, StatusCode};
use std::sync::Arc;

const TEXT: &str = "text/plain; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Trusted types make the browser reject any attempt to insert text as markup.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

/// Something that the console serves.
#[derive(Clone, Copy)]
pub(super) enum Resource {
    /// A file's media type and contents.
    File(&'static str, &'static str),
    Status,
    Queues,
    History,
}

impl Resource {
    /// Returns the resource with this path.
    pub(super) fn at(path: &str) -> Option<Resource> {
        Some(match path {
            "/" => Resource::File("text/html; charset=utf-8", include_str!("console/assets/index.html")),
            "/console.css" => Resource::File("text/css; charset=utf-8", include_str!("console/assets/console.css")),
            "/console.js" => Resource::File(SCRIPT, include_str!("console/assets/console.js")),
            "/view.js" => Resource::File(SCRIPT, include_str!("console/assets/view.js")),
            "/icon.svg" => Resource::File("image/svg+xml", include_str!("console/assets/icon.svg")),
            "/api/status" => Resource::Status,
            "/api/queues" => Resource::Queues,
            "/api/history" => Resource::History,
            _ => return None,
        })
    }

    /// Returns the topic of `SHOW` whose permission this needs.
    fn topic(self) -> ShowTopic {
        match self {
            Resource::File(..) | Resource::Status => ShowTopic::Status,
            Resource::Queues => ShowTopic::Queues,
            Resource::History => api::HISTORY,
        }
    }
}

/// Answers a request with these `headers`.
pub(super) async fn answer(
    server: &Arc<ServerContext>,
    visitor: Visitor,
    headers: &HeaderMap,
    resource: Resource,
) -> Response<Bytes> {
    let json = |value: serde_json::Value| response(StatusCode::OK, "application/json", value.to_string());
    match (access::check(server, visitor, headers, resource.topic()).await, resource) {
        (Ok(()), Resource::File(kind, text)) => response(StatusCode::OK, kind, text),
        (Ok(()), Resource::Status) => json(api::status(server)),
        (Ok(()), Resource::Queues) => match api::queues(server).await {
            Ok(rows) => json(rows),
            Err(api::Unreadable(why)) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, why + "\n"),
        },
        (Ok(()), Resource::History) if server.history.loaded().await => json(api::history(server)),
        (Ok(()), Resource::History) => {
            response(StatusCode::SERVICE_UNAVAILABLE, TEXT, "the history is still being loaded\n")
        }
        (Err(Refusal::Forbidden(why)), _) => response(StatusCode::FORBIDDEN, TEXT, why + "\n"),
        (Err(Refusal::NeedsLogin(why)), _) => {
            let mut response = response(StatusCode::UNAUTHORIZED, TEXT, why + "\n");
            let challenge = HeaderValue::from_static("Basic realm=\"Skink\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
            response
        }
    }
}

fn response(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    for (name, value) in [
        ("content-type", kind),
        ("content-security-policy", CONTENT_SECURITY_POLICY),
        ("cache-control", "no-store"),
        ("cross-origin-resource-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
