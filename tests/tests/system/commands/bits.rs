//! What the bit commands, `INCRBYFLOAT` and `LCS` do beyond their ordinary replies: expiry, `WATCH` and limits.

use super::check;
use skink_tests::cluster::wait_until;
use skink_tests::wire::pipeline;
use skink_tests::{Server, Watchdog};

fn run(test: &'static str, dialogue: &[(&str, &str)]) {
    let _watchdog = Watchdog::minutes(5, test);
    check(&mut Server::start(&[]).connect(), dialogue);
}

#[test]
fn only_bitop_clears_the_expiry() {
    let dialogue = [
        ("SET k 1 EXAT 9999999999", "+OK"),
        ("INCRBYFLOAT k 0.5", "\"1.5\""),
        ("SETBIT k 100 1", ":0"),
        ("BITFIELD k INCRBY u8 0 1", "[:50]"),
        ("EXPIRETIME k", ":9999999999"),
        ("BITOP OR k k", ":13"),
        ("EXPIRETIME k", ":-1"),
        ("BITOP NOT k missing", ":0"),
        ("EXISTS k", ":0"),
    ];
    run("only_bitop_clears_the_expiry", &dialogue);
}

#[test]
fn only_a_changed_bit_aborts_a_watch() {
    let watch = |write, reply| [("WATCH k", "+OK"), (write, ":1"), ("MULTI", "+OK"), ("EXEC", reply)];
    let dialogue = [&[("SETBIT k 0 1", ":0")][..], &watch("SETBIT k 0 1", "[]"), &watch("SETBIT k 0 0", "nil")];
    run("only_a_changed_bit_aborts_a_watch", &dialogue.concat());
}

#[test]
fn commands_beyond_a_limit_change_nothing() {
    let too_much = "-ERR the command or transaction needs more than 536870912 units of work, so it had no effect...";
    // These writes are large requests.
    let too_much_for_call = too_much.replace("536870912", "2147483648");
    let combine = format!("BITOP OR new{}", " long".repeat(2148));
    let dialogue = [
        ("SETBIT new 134217728 1", "-ERR the value would have 16777217 bytes..."),
        ("BITFIELD new SET u8 0 1 INCRBY i64 4294967295 1", "-ERR the value would have 536870920 bytes..."),
        ("GETBIT new 4294967295", ":0"),
        ("INCRBYFLOAT new 1e5000", "-ERR value is not a valid float"),
        ("INCRBYFLOAT new inf", "-ERR increment would produce NaN or Infinity"),
        ("SETBIT long 7999999 1", ":0"),
        ("LCS long long", too_much),
        (&combine, &too_much_for_call),
        ("MULTI", "+OK"),
        ("SET new 1", "+QUEUED"),
        ("LCS long long LEN", "+QUEUED"),
        ("EXEC", &too_much_for_call),
        ("EXISTS new", ":0"),
    ];
    run("commands_beyond_a_limit_change_nothing", &dialogue);
}

#[test]
fn transaction_parses_a_limited_number_of_long_floats() {
    let _watchdog = Watchdog::minutes(5, "transaction_parses_a_limited_number_of_long_floats");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    // No estimate knows that the transaction itself makes the value long, so it is not a large request.
    for (first, expected) in [("SET number 0.1", "*8001"), ("SET number 1e4000", "-ERR the command or")] {
        wire.say("MULTI");
        wire.say(first);
        for _ in 0..32 {
            wire.send(&pipeline(&["INCRBYFLOAT number 0.1"; 250]));
            (0..250).for_each(|_| assert_eq!(wire.reply(), b"+QUEUED\r\n"));
        }
        let reply = wire.say("EXEC");
        assert!(reply.starts_with(expected), "{reply:.100}");
    }
    wait_until("the report", || server.log().contains("aborted request from"), || server.log());
}

/// The server pauses such a pipeline for other clients, and must resume it without further input.
#[test]
fn pipeline_of_expensive_reads_is_answered() {
    let _watchdog = Watchdog::minutes(5, "pipeline_of_expensive_reads_is_answered");
    let server = Server::start(&[]);
    let mut wire = server.wire();
    assert_eq!(wire.say("SETBIT k 39999 1"), ":0\\r\\n");
    wire.send(&pipeline(&["LCS k k LEN"; 10]));
    (0..10).for_each(|_| assert_eq!(wire.reply(), b":5000\r\n"));
}
