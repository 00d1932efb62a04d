//! The text of `.help`. A topic selects lines of the overview, or an entry of the server's command table.

use skink_protocol::redis::table::{self, CommandSpec};

/// The output of `.help`.
const HELP: &str = "\
Ask questions in SQLite's SQL. A quoted key or LIKE pattern is a table, and a hash's fields are its columns:
  .tables [PATTERN]                           lists the prefixes of the keys, with their types, counts and sizes
  DESCRIBE 'user:%';                          shows a table's columns, from a sample
  SELECT city, count(*) FROM 'user:%' WHERE age > 26 GROUP BY city ORDER BY 2 DESC;
  SELECT value ->> 'class' FROM list('jobs'); reads JSON; also hash(), set(), zset(), stream(), keys and queues
  UPDATE 'user:%' SET email = lower(email), note = NULL WHERE city = 'Oslo';
  UPDATE 'session:%' EXPIRE 1h WHERE expires_at_ms IS NULL;
  DELETE FROM 'session:%' WHERE value ->> 'user' = 'ann';
  .help sql                                   explains tables and types, with more examples
Statements end with a semicolon. Keywords are case-insensitive; strings are 'quoted' or hex, as in X'00ff':
  CREATE 'user:1' = 'Ann' [EXPIRE 60s];       fails if the key exists
  READ 'user:1', 'user:2';                    shows strings, hashes, lists, sets, sorted sets and streams
  READ 'events' [DESC] [LIMIT 10];            the first or last elements of a collection
  READ WHERE KEY LIKE 'user:%' LIMIT 10;      in key order; also =, <, <=, >, >=, BETWEEN, joined by AND
  READ WHERE KEY < 'user:5' ORDER BY KEY DESC;
  READ ORDER BY SIZE DESC LIMIT 10;           the keys with the most bytes; also after WHERE
  READ STALE 'user:1';                        reads this replica's local state, which may lag
  COUNT [WHERE KEY LIKE 'user:%'];
  UPDATE 'user:1' = 'Bob' [EXPIRE 60s | EXPIRE NEVER] [IF VALUE = 'Ann' | IF REVISION = 42];
  UPDATE 'user:1' EXPIRE 60s | EXPIRE NEVER;  changes only the expiry, of any type; also takes IF REVISION
  UPSERT 'visits' = 5;                        creates or updates; a number is stored as its text
  DELETE 'user:1' [IF VALUE = 'Bob'];
  DELETE WHERE KEY LIKE 'tmp:%' [LIMIT 10];   atomic; fails if more than 65536 keys match
  INCREMENT 'visits' [BY -5];
  CREATE 'user:2' SET name = 'Ann', age = 30 [EXPIRE 60s];
  READ name, age FROM 'user:2';               shows fields of a hash, and its revision
  READ name, age WHERE KEY LIKE 'user:%' AND age >= 30 [ORDER BY KEY DESC] [LIMIT 10];
  READ * WHERE KEY LIKE 'user:%';             shows all fields, as SELECT * does
  COUNT WHERE age >= 30 AND name != 'Ann';    scans hashes; also BETWEEN, LIKE and IS [NOT] NULL
  UPDATE 'user:2' SET age = 31 [EXPIRE 60s | EXPIRE NEVER] [IF REVISION = 42];
  UPDATE 'user:2' SET age = age + 1;          adds or subtracts atomically
  UPSERT 'user:2' SET age = 31;               creates the hash or sets its fields
  DELETE age FROM 'user:2' [IF REVISION = 42];
  BEGIN; ...; COMMIT;                         an atomic transaction
  EXPLAIN <statement>;   SHOW STATUS | REPLICAS | ALARMS | SEGMENTS | CHECKPOINTS | RECOVERY | CONFIG;
  SHOW HISTORY [LIMIT 10];   SHOW RESTORABLE;
  SHOW QUEUES;                                counts the jobs of BullMQ, Sidekiq, Celery and RQ
  SHOW CLIENTS | SLOWLOG | SCRIPTS [LIMIT 5]; asks all replicas
  SHOW HOT KEYS | HOT COMMANDS [FOR 5s] [LIMIT 20];
  SHOW SCRIPT '930269f3';                     shows the source of the script whose SHA starts like this
  CHECKPOINT [HOLD <seconds> | RELEASE];
  COMPACT;                                    frees the space of overwritten and deleted values
  BACKUP TO 'name';                           creates a backup in the server's backup directory
Restore points keep the data from before each FLUSHALL, DELETE WHERE, UPDATE or import, and each hour, for a day:
  SHOW RESTORE POINTS;                        lists them; .at reads one, and .help undo explains how keys return
  CREATE RESTORE POINT 'before-release';
  ERASE RESTORE POINTS;                       removes all of them, so that deleted data is gone
Any other line is a Redis command: GET user:1, HSET cart:1 apples 3, INFO, SCAN 0, ...
Tab completes keywords, commands, keys and tables.
Shell commands:
  .at POINT|last|now                          reads a restore point, that of the last mass change, or the present
  .mode table|vertical|list|csv|raw|json      sets the output format
  .output [FILE]                              writes results to FILE, such as users.csv, or to the screen again
  .pager on|off                               shows long results in $PAGER, or prints them
  .read FILE                                  runs a script, and stops at its first error
  .timing on|off                              shows or hides the elapsed time
  .use N                                      switches to database N, from 0 to 15
  .watch [SECONDS] [TEXT]                     repeats TEXT or the last read, until Ctrl-C
  .help [TOPIC]                               explains a statement, a Redis command or a shell command
  .quit                                       exits, as does Ctrl-D
";

/// The output of `.help sql`.
const SQL_HELP: &str = "\
SELECT takes all of SQLite's SQL: joins, grouping, window functions and JSON. It reads one consistent state.
Tables, and their columns:
  'user:%'             one row per key: key, a string's value or a hash's fields; % is any text, _ is one byte
  keys                 key, type, bytes, elements, revision, expires_at_ms
  list('queue:%')      one row per element: key, position, value
  set('tags')          key, member
  zset('schedule')     key, member, score
  hash('config')       key, field, value
  stream('events')     key, id, and the fields of the entries
  queues               the rows of SHOW QUEUES: db, library, queue, waiting, delayed, active, failed, ...
A missing field is NULL. A quoted literal is compared with the text, so version = '1.10' misses 1.1. A number is
compared by value, so price = 19.9 finds 19.90, and age > 26 skips 'unknown'. Values are printed as they are stored.
LIKE and patterns respect case. Start a pattern with a prefix, because only that limits the keys that are read.
Examples. In the first, a BullMQ job that succeeded on a retry has both a failedReason and a returnvalue:
  SELECT failedReason, data ->> 'customer' AS customer, count(*) FROM 'bull:mail:%'
    WHERE failedReason IS NOT NULL AND returnvalue IS NULL GROUP BY 1, 2 ORDER BY 3 DESC LIMIT 10;
  SELECT type, count(*), sum(bytes) FROM keys WHERE key LIKE 'session:%' GROUP BY 1;
  SELECT u.name, sum(o.total) FROM 'order:%' o JOIN 'user:%' u ON u.key = 'user:' || o.user GROUP BY 1;
  SELECT member ->> 'class', datetime(score, 'unixepoch') FROM zset('retry') LIMIT 10;
UPDATE and DELETE FROM take a pattern if they have WHERE, so write WHERE true for all its keys. They show the number of
keys and ask first, skip keys that have changed since the query, and are not atomic. SET field = NULL removes a field.
  UPDATE 'doc:%' SET value = json_set(value, '$.state', 'done') WHERE value ->> 'state' = 'closed';
  DELETE WHERE KEY IN (SELECT 'user:' || member FROM set('banned'));
";

/// The output of `.help undo`.
const UNDO_HELP: &str = "\
Look at the data from before the last FLUSHALL, FLUSHDB, DELETE WHERE, change by a query, or import:
  SHOW RESTORE POINTS;
  .at last
  SELECT count(*) FROM keys;
  .at now
To bring it back, run this outside the shell, with the same connection options. It shows what it would do, and asks:
  skink undo
It keeps later writes, and restores a job queue whole or not at all. See skink undo --help.
";

/// Returns the overview, or the help on `topic`. The error says that the topic is unknown.
pub fn text(topic: Option<&str>) -> Result<String, String> {
    let Some(topic) = topic else { return Ok(HELP.to_string()) };
    if ["sql", "select"].iter().any(|name| topic.eq_ignore_ascii_case(name)) {
        return Ok(SQL_HELP.to_string());
    }
    if topic.eq_ignore_ascii_case("undo") {
        return Ok(UNDO_HELP.to_string());
    }
    let is_topic = |word: &str| word.trim_start_matches('.').eq_ignore_ascii_case(topic.trim_start_matches('.'));
    let is_about_topic = |line: &&str| {
        let mut words = line.split(|character: char| !character.is_ascii_alphabetic() && character != '.');
        // Keywords are in capitals and shell commands start with a dot, unlike the words that describe them.
        line.starts_with("  ")
            && words
                .any(|word| word.len() > 1 && is_topic(word) && (word.starts_with('.') || word == word.to_uppercase()))
    };
    let mut text: String = HELP.lines().filter(is_about_topic).flat_map(|line| [line, "\n"]).collect();
    if let Some(command) = table::lookup(topic.as_bytes()) {
        text.extend(std::iter::once(command).chain(command.subcommands).map(describe));
    }
    if text.is_empty() { Err(format!("there is no help on {topic}; type .help for an overview")) } else { Ok(text) }
}

fn describe(command: &CommandSpec) -> String {
    format!("  {} (Redis command): {}\n", command.usage(), command.summary)
}

#[cfg(test)]
mod tests {
    use super::text;

    #[test]
    fn topics_are_keywords_and_commands() {
        for (topic, expected) in [("delete", "DELETE 'user:1'"), ("mode", ".mode table"), ("client", "CLIENT SETNAME")]
        {
            let text = text(Some(topic)).unwrap();
            assert!(text.contains(expected) && !text.contains("UPSERT"), "{text}");
        }
        assert!(text(Some("fails")).is_err());
    }
}
