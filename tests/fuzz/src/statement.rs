//! Fuzz target for the statement parser.

use skink_server::statement::{Limits, parse, parse_script, survey};

const LIMITS: Limits = Limits { max_text_len: 1 << 16, max_statements: 64, max_value_len: 1 << 12 };

/// Parses arbitrary text, and checks that each statement survives printing and parsing again.
pub fn statement(data: &[u8]) {
    if let Err(error) = survey::parse(data) {
        assert!(error.offset <= data.len(), "{error}");
    }
    match parse_script(data, LIMITS) {
        Ok(_) => {}
        Err(error) => assert!(error.offset <= data.len() && !error.to_string().is_empty()),
    }
    let Ok(statements) = parse(data, LIMITS) else { return };
    for statement in statements {
        let Some(text) = statement.to_text() else { panic!("no text for {statement:?}") };
        let again = parse(text.as_bytes(), Limits::default());
        assert_eq!(again.as_deref(), Ok(std::slice::from_ref(&statement)), "{text}");
    }
}

/// Returns seeds for [`statement`].
pub fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        "CREATE 'user:1' = 'Ann' EXPIRE 60s;",
        "READ 'a', X'00ff'; -- comment",
        "READ WHERE KEY LIKE 'user:%' AND KEY >= 'user:5' LIMIT 10;",
        "READ STALE 'k'; READ STALE WHERE KEY = 'k';",
        "COUNT WHERE KEY BETWEEN 'a' AND 'b'",
        "UPDATE 'k' = 'it''s' EXPIRE NEVER IF VALUE = 'x';",
        "UPSERT 'k' = '' IF REVISION = 42;",
        "DELETE 'a', 'b'; DELETE 'c' IF VALUE = X'';",
        "CREATE 'k' SET name = 'Ann', X'00' = 30 EXPIRE 1h; UPDATE 'k' SET 'a b' = 1, if = 2 IF REVISION = 42;",
        "READ STALE name, 'a b' FROM 'k'; READ stale FROM 'k'; DELETE where, from FROM 'k' IF REVISION = 42;",
        "READ 'k' DESC LIMIT 10; READ 'k' LIMIT 0 ASC;",
        "READ ORDER BY SIZE DESC LIMIT 10; READ WHERE KEY > 'a' ORDER BY SIZE LIMIT 1;",
        "READ name, 'a b' WHERE KEY LIKE 'user:%' AND age >= 30 AND name <> 'x' ORDER BY KEY DESC LIMIT 10;",
        "COUNT WHERE from BETWEEN -1.5 AND 'z' AND a IS NOT NULL; READ STALE KEY WHERE a LIKE '%' AND b IS NULL;",
        "BEGIN; INCREMENT 'n' BY -5; COMMIT;",
        "BEGIN; READ 'n'; ROLLBACK; EXPLAIN READ 'k';",
        "SHOW STATUS; CHECKPOINT; BACKUP TO '/tmp/x';",
    ];
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}
