//! Golden error texts. When you change a message, update it here and check that it reads well.

use crate::statement::literal::is_printable;
use crate::statement::{Limits, parse, parse_script};

fn error(text: impl AsRef<[u8]>) -> String {
    parse_script(text.as_ref(), Limits::default()).unwrap_err().to_string()
}

/// Each case is a text and its whole error.
#[test]
fn errors_show_problem_position_and_hint() {
    let cases = [
        (
            "DELTE 'user:1'",
            "expected CREATE, READ, COUNT, UPDATE, UPSERT, DELETE, INCREMENT, BEGIN, COMMIT, ROLLBACK, CHECKPOINT, EXPLAIN, SHOW, COMPACT, ERASE or BACKUP, but found DELTE
LINE 1: DELTE 'user:1'
        ^
hint: did you mean DELETE?",
        ),
        (
            "READ user:1;",
            "expected STALE, WHERE or a key in single quotes, but found user:1
LINE 1: READ user:1;
             ^
hint: strings are in single quotes: 'user:1'",
        ),
        (
            "READ \"user:1\";",
            "expected STALE, WHERE or a key in single quotes, but found \"user:1\"
LINE 1: READ \"user:1\";
             ^
hint: strings are in single quotes: 'user:1'",
        ),
        (
            "COUNT;\n  UPDATE 'user:1' 'Bob'",
            "expected EXPIRE, = or SET, but found the string 'Bob'
LINE 2:   UPDATE 'user:1' 'Bob'
                          ^",
        ),
        (
            "UPSERT 'k' = 'v' EXPIRES 60s",
            "expected EXPIRE, IF, ; or the end, but found EXPIRES
LINE 1: UPSERT 'k' = 'v' EXPIRES 60s
                         ^
hint: did you mean EXPIRE?",
        ),
        (
            "CREATE 'k' = 'v' IF VALUE = 'w'",
            "expected EXPIRE, ; or the end, but found IF
LINE 1: CREATE 'k' = 'v' IF VALUE = 'w'
                         ^",
        ),
        (
            "CREATE 'k' = 'v' EXPIRE 60",
            "60 has no unit
LINE 1: CREATE 'k' = 'v' EXPIRE 60
                                ^
hint: write 60s for seconds; units are ms, s, m, h and d",
        ),
        (
            "CREATE 'k' = 'v' EXPIRE 60weeks",
            "60weeks is not a duration
LINE 1: CREATE 'k' = 'v' EXPIRE 60weeks
                                ^
hint: write 500ms, 60s, 5m, 2h or 7d",
        ),
        (
            "UPSERT 'zip' = 01234",
            "expected a number or a value in single quotes, but found 01234
LINE 1: UPSERT 'zip' = 01234
                       ^
hint: strings are in single quotes: '01234'",
        ),
        (
            "CREATE 'Zoë' = 'unended",
            "unterminated string
LINE 1: CREATE 'Zoë' = 'unended
                       ^
hint: a quote inside a string is written twice: 'it''s'",
        ),
        (
            "READ X'0g'",
            "expected a hexadecimal digit or the quote that ends the string
LINE 1: READ X'0g'
                ^",
        ),
        (
            "READ X'123'",
            "a hexadecimal string must have an even number of digits
LINE 1: READ X'123'
             ^",
        ),
        (
            "DELETE 'a', 'b' IF VALUE = 'c'",
            "IF requires exactly one key
LINE 1: DELETE 'a', 'b' IF VALUE = 'c'
                        ^
hint: delete each key with a condition of its own, between BEGIN and COMMIT",
        ),
        (
            "READ",
            "expected STALE, WHERE or a key in single quotes, but found the end
LINE 1: READ
            ^",
        ),
        (
            "READ WHERE KEY LIKE 'a' AND KEY LIKE 'b'",
            "only one LIKE is allowed
LINE 1: READ WHERE KEY LIKE 'a' AND KEY LIKE 'b'
                                        ^",
        ),
        (
            "DELETE WHERE KEY > 'a' LIMIT 100000",
            "LIMIT must be a number from 0 to 65536
LINE 1: DELETE WHERE KEY > 'a' LIMIT 100000
                                     ^",
        ),
        (
            "INCREMENT 'k' BY 9223372036854775808",
            "9223372036854775808 is not a 64-bit integer
LINE 1: INCREMENT 'k' BY 9223372036854775808
                         ^",
        ),
        (
            "SHOW SEGMENT",
            "expected STATUS, REPLICAS, ALARMS, SEGMENTS, CHECKPOINTS, RESTORABLE, RESTORE, RECOVERY, CONFIG, SLOWLOG, \
             SCRIPTS, QUEUES or HISTORY, \
             but found SEGMENT
LINE 1: SHOW SEGMENT
             ^
hint: did you mean SEGMENTS?",
        ),
        (
            "EXPLAIN SHOW STATUS",
            "expected CREATE, READ, COUNT, UPDATE, UPSERT, DELETE or INCREMENT, but found SHOW
LINE 1: EXPLAIN SHOW STATUS
                ^",
        ),
        (
            "COUNT;\nCOMMIT",
            "COMMIT without a BEGIN before it
LINE 2: COMMIT
        ^",
        ),
        (
            "COUNT; BEGIN; COUNT;",
            "this BEGIN has no COMMIT or ROLLBACK after it
LINE 1: COUNT; BEGIN; COUNT;
               ^",
        ),
        (
            "BACKUP TO ''",
            "a folder name must not be empty or contain a NUL byte
LINE 1: BACKUP TO ''
                  ^",
        ),
        (
            "SELECT 1",
            "expected CREATE, READ, COUNT, UPDATE, UPSERT, DELETE, INCREMENT, BEGIN, COMMIT, ROLLBACK, CHECKPOINT, EXPLAIN, SHOW, COMPACT, ERASE or BACKUP, but found SELECT
LINE 1: SELECT 1
        ^
hint: did you mean READ?",
        ),
    ];
    for (text, expected) in cases {
        assert_eq!(error(text), expected, "\n{}\n", error(text));
    }
}

#[test]
fn mistakes_in_fields_and_orders_are_named() {
    for (text, expected) in [
        ("UPDATE 'k' SET a = b", "hint: strings are in single quotes: 'b'"),
        ("UPDATE 'k' SET ‘a’ = 1", "expected a field"),
        ("UPDATE 'k' SET a = 1 IF VALUE = 1", "expected REVISION, but found VALUE"),
        ("CREATE 'k' SET a = 1 IF REVISION = 1", "but found IF"),
        ("READ a FROM k", "hint: strings are in single quotes: 'k'"),
        ("DELETE FROM 'k'", "but found FROM"),
        ("DELETE 'a', FROM 'k'", "but found FROM"),
        ("READ 'k' LIMIT 65537", "from 0 to 65536"),
        ("READ ORDER BY SIZE DESC", "expected LIMIT"),
        ("READ ORDER BY SIZE LIMIT 1001", "from 0 to 1000"),
        ("READ ORDER BY KEY", "needs a condition"),
        ("DELETE WHERE KEY > '' ORDER BY SIZE LIMIT 1", "expected KEY, but found SIZE"),
        ("BEGIN; READ ORDER BY SIZE LIMIT 1; COMMIT", "hold up all writes"),
        ("BEGIN; READ a WHERE KEY > ''; COMMIT", "use IF REVISION"),
        ("READ WHERE a = 1 OR a = 2", "OR is not supported"),
        ("COUNT WHERE KEY = 'a' or KEY = 'b'", "one statement for each alternative"),
        ("COUNT WHERE a = b", "hint: strings are in single quotes: 'b'"),
        ("COUNT WHERE a != NULL", "write IS NULL or IS NOT NULL"),
        ("COUNT WHERE a IN (1)", "expected =, !=, <, <=, >, >=, BETWEEN, LIKE or IS, but found IN"),
        ("READ a WHERE a > 1 ORDER BY a", "ordered only by KEY"),
        ("READ WHERE a > 1 ORDER BY SIZE LIMIT 1", "ordered only by KEY"),
        ("DELETE WHERE from = 'a'", "find the keys with READ KEY WHERE"),
        ("DELETE WHERE KY", "did you mean KEY?"),
        (&format!("COUNT WHERE {}a = 1", "a = 1 AND ".repeat(64)), "at most 64 conditions"),
        (&format!("COUNT WHERE a LIKE '{}'", "_".repeat(257)), "at most 256 are allowed"),
        (&format!("COUNT WHERE a = {}", "9".repeat(257)), "at most 256 characters"),
        (&format!("READ {}a WHERE a = 1", "a, ".repeat(1024)), "at most 1024 fields"),
    ] {
        assert!(error(text).contains(expected), "{}", error(text));
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn oversized_input_is_rejected_with_position() {
    let limits = Limits { max_text_len: 30, max_statements: 2, max_value_len: 3 };
    let message = |text: &str| parse(text.as_bytes(), limits).unwrap_err().message;
    assert_eq!(message("CREATE 'k' = '1234'"), "the value has 4 bytes; at most 3 are allowed");
    assert_eq!(message("COUNT; COUNT; COUNT"), "a request may have at most 2 statements");
    assert_eq!(message(&" ".repeat(31)), "the text has 31 bytes; at most 30 are allowed");

    let many = format!("READ 'k'{}", ",'k'".repeat(65_536));
    let error = parse(many.as_bytes(), Limits::default()).unwrap_err();
    assert_eq!(error.message, "a statement names at most 65536 keys");
    let most = format!("READ ''{};", ",''".repeat(65_535)).repeat(16);
    let error = parse(format!("{most} READ ''").as_bytes(), Limits::default()).unwrap_err();
    assert_eq!(
        (error.message.as_str(), error.offset),
        ("a request may name at most 1048576 keys and fields", most.len() + 6)
    );
}

#[test]
fn hostile_texts_get_a_short_error() {
    for text in [
        "x".repeat(1 << 20),
        format!("READ {}", "'k' ".repeat(1 << 18)),
        format!("READ 'k' {}", "é".repeat(1 << 19)),
        "EXPLAIN ".repeat(1 << 17),
        format!("INCREMENT 'k' BY {}", "9".repeat(1 << 20)),
        format!("CREATE 'k' = 'v' EXPIRE {}", "9".repeat(1 << 20)),
        "CREATE 'k' = 'v' EXPIRE 6\u{9b}31m\u{202e}".to_string(),
        "DELETE 'k' IF REVISION = 6\u{9b}31m\u{202e}".to_string(),
        format!("READ \"{}", "\u{1b}[31m".repeat(1 << 17)),
    ] {
        let shown = error(&text);
        assert!(shown.len() < 1000, "{} bytes", shown.len());
        let unseen = |shown: char| shown != '\n' && !is_printable(shown);
        assert!(!shown.contains(unseen), "{}", shown.escape_debug());
    }
}

#[test]
fn caret_marks_position_in_long_line() {
    let text = format!("READ '{}', banana, '{}'", "é".repeat(500), "b".repeat(500));
    let shown = error(text);
    let lines: Vec<&str> = shown.lines().collect();
    let caret = lines[2].chars().count() - 1;
    let pointed: String = lines[1].chars().skip(caret).take(6).collect();
    assert_eq!(pointed, "banana");
    assert!(lines[1].chars().count() < 140 && lines[1].contains("LINE 1: …"));
}
