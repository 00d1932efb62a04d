//! Streams a range that does not fit in one reply, holding one page in memory at a time.

use super::ShellError;
use super::connection::{Connection, Resend};
use super::render::{Printer, page_of_range};
use crate::client::Reply;
use skink_server::statement::Statement;
use std::io::{BufWriter, Write};

/// Prints the rows of the `READ WHERE` in `text`, all from one state of one server. `statement` is the parsed text,
/// unless only the server can parse it.
///
/// # Errors
/// Fails if the output does, or with [`ShellError::Incomplete`] if the server or the user ends the read early.
pub fn stream(
    connection: &mut Connection,
    text: &[u8],
    statement: Option<&Statement>,
    mut printer: Printer,
    out: &mut dyn Write,
) -> Result<(), ShellError> {
    if let Reply::Error(error) = connection.request(&[b"STATEMENT", b"CURSOR", text], Resend::Harmless)? {
        return Err(ShellError::Refused(error));
    }
    let mut out = BufWriter::with_capacity(64 << 10, out);
    let Err(error) = print_pages(connection, statement, &mut printer, &mut out) else {
        return printer.finish(true, &mut out).and_then(|()| out.flush()).map_err(ShellError::Output);
    };
    // A cursor also ends with its connection, so a failure to close it does not matter.
    if matches!(error, ShellError::Output(_) | ShellError::Refused(_)) {
        drop(connection.request(&[b"STATEMENT", b"CLOSE"], Resend::Never));
    }
    match error {
        ShellError::Output(_) => Err(error),
        error => Err(ShellError::Incomplete { rows: printer.rows(), source: Box::new(error) }),
    }
}

fn print_pages(
    connection: &mut Connection,
    statement: Option<&Statement>,
    printer: &mut Printer,
    out: &mut dyn Write,
) -> Result<(), ShellError> {
    loop {
        let reply = connection.request(&[b"STATEMENT", b"NEXT"], Resend::Never)?;
        let page = page_of_range(statement, &reply).ok_or_else(|| ShellError::Refused(reply.to_string()))?;
        printer.page(&page, out).and_then(|()| out.flush()).map_err(ShellError::Output)?;
        if page.rows.is_empty() {
            return Ok(());
        }
    }
}
