//! The interactive shell, in a pseudo-terminal.

use nix::fcntl::OFlag;
use nix::pty::{grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sys::termios::{LocalFlags, tcgetattr};
use rustix::process::{Pid, Signal, kill_process};
use rustix::termios::{Winsize, tcsetwinsize};
use skink_tests::cluster::wait_until;
use skink_tests::{Server, Watchdog, binary};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;
use tempfile::tempdir;

/// A shell and the terminal that it runs in.
struct Terminal {
    shell: Child,
    keyboard: File,
    output: Receiver<Vec<u8>>,
    /// The output after the last expected text.
    screen: String,
}

impl Terminal {
    /// Starts a shell that keeps its history under `home`, and waits for its prompt.
    fn open(server: &Server, home: &Path, flags: &[&str]) -> Terminal {
        Terminal::open_with(server, home, flags, &[("NO_COLOR", "1")])
    }

    /// Like [`Terminal::open`], but with colors unless `environment` turns them off.
    fn open_with(server: &Server, home: &Path, flags: &[&str], environment: &[(&str, &str)]) -> Terminal {
        Terminal::connect(server.address(), home, flags, environment)
    }

    fn connect(servers: &str, home: &Path, flags: &[&str], environment: &[(&str, &str)]) -> Terminal {
        let master = posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC).unwrap();
        grantpt(&master).and_then(|()| unlockpt(&master)).unwrap();
        let path = ptsname_r(&master).unwrap();
        let device =
            || File::options().read(true).write(true).custom_flags(OFlag::O_NOCTTY.bits()).open(&path).unwrap();
        let mut command = Command::new(binary::skink());
        command.args(["shell", "--connect", servers]).args(flags);
        command.env("TERM", "xterm").env("XDG_DATA_HOME", home).env_remove("SKINK_NO_HISTORY");
        command.env_remove("NO_COLOR").envs(environment.iter().copied());
        let shell = command.stdin(device()).stdout(device()).stderr(device()).spawn().unwrap();
        drop(command);
        let keyboard = File::from(OwnedFd::from(master));
        let (mut display, (sender, output)) = (keyboard.try_clone().unwrap(), mpsc::channel());
        std::thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(len @ 1..) = display.read(&mut piece) {
                let _ = sender.send(piece[..len].to_vec());
            }
        });
        let mut terminal = Terminal { shell, keyboard, output, screen: String::new() };
        terminal.send("", "skink> ");
        terminal
    }

    /// Types `keys` all at once, and waits until the shell prints `expected`.
    #[track_caller]
    fn send(&mut self, keys: &str, expected: &str) -> &mut Terminal {
        self.read_until(keys, expected);
        self
    }

    /// Like [`Terminal::send`], but returns what the shell printed before `expected`.
    #[track_caller]
    fn read_until(&mut self, keys: &str, expected: &str) -> String {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
        loop {
            if let Some((before, rest)) = self.screen.clone().split_once(expected) {
                self.screen = rest.to_string();
                return before.to_string();
            }
            match self.output.recv_timeout(Duration::from_secs(50)) {
                Ok(piece) => self.screen.push_str(&String::from_utf8_lossy(&piece)),
                Err(error) => panic!("no {expected:?} ({error}) in {:?}", self.screen),
            }
        }
    }

    /// Gives the terminal a size, without which nothing is paged.
    fn resize(&mut self) -> &mut Terminal {
        tcsetwinsize(&self.keyboard, Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
        self
    }

    /// Types `keys`, which end the shell, and returns its exit code.
    fn end(&mut self, keys: &str) -> Option<i32> {
        self.send(keys, "").shell.wait().unwrap().code()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

/// Pauses the server, and waits until the signal has taken effect.
pub(super) fn pause(server: &Server) {
    server.pause();
    while !fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap().contains("State:\tT") {
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn pasted_and_typed_ahead_lines_all_run() {
    let _watchdog = Watchdog::minutes(5, "pasted_and_typed_ahead_lines_all_run");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    let lines = |prefix: &str| (0..300).map(|number| format!("SET\t{prefix}{number} é\r")).collect::<String>();
    terminal.send(&format!("{}DBSIZE\r", lines("typed")), "(integer) 300");
    terminal.send(&format!("\x1b[200~{}DBSIZE\x1b[201~\r", lines("pasted")), "(integer) 600");
    // This line arrives during a request, and is longer than the terminal driver's line buffer.
    pause(&server);
    terminal.send("PING\r", "PING").send("", "\n");
    terminal.send(&format!("SET long {}\rSTRLEN long\r", "x".repeat(4200)), "");
    server.resume();
    terminal.send("", "(integer) 4200");
    terminal.send("UPSERT 'tab' =\r\t'a\tb';\rGET tab\r", r#""a\tb""#);
    terminal.send("\x1b[200~GET\rDEL tab\x1b[201~\r", "from line 2, was not run");
    assert_eq!(terminal.end(".quit\r"), Some(0));
    assert!(tcgetattr(&terminal.keyboard).unwrap().local_flags.contains(LocalFlags::ICANON | LocalFlags::ECHO));
    assert_eq!(server.wire().say("DBSIZE"), ":602\\r\\n");
}

#[test]
fn prompt_shows_state_and_mistakes_are_harmless() {
    let _watchdog = Watchdog::minutes(5, "prompt_shows_state_and_mistakes_are_harmless");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    terminal.send("BEGIN;\r", "begin> ").send("ups\t", "upsert").send("\r", "...> ").send("'a' = '\r", "quote> ");
    terminal.send("'; /*\r", "/*> ").send("*/ COMMIT;\r", "OK");
    terminal.send("SELECT 1;\rDEL a\r", "did not switch databases").send("EXISTS a\r", "(integer) 1");
    terminal.send("DEL b /* and not\rDEL a\r*/\r", "before a comment");
    terminal.send("MULTI\r", "multi> ").send("DEL a\rDEL b # old\rEXEC\r", "EXECABORT");
    terminal.send("help get\r", "GET key (Redis command)");
    terminal.send("DELETE 'a'\r", "...> ").send("\x03", "skink> ").send("DELETE 'a'\r", "...> ");
    assert_eq!(terminal.end("\x04"), Some(1));
    assert_eq!(server.wire().say("EXISTS a"), ":1\\r\\n");
}

#[test]
fn every_line_of_a_transaction_is_answered() {
    let _watchdog = Watchdog::minutes(5, "every_line_of_a_transaction_is_answered");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    for (line, answer) in [
        ("SET a 1\r", "only statements are allowed"),
        ("SET a it's\r", "quotes"),
        ("READ a;\r", "single quotes"),
        ("READ 'a'\rCOMMIT;\r", "SYNTAX"),
        ("BEGIN;\r", "do not nest"),
        (".watch PING\r", "not allowed"),
    ] {
        terminal.send("BEGIN;\r", "begin> ").send(line, answer).send("", "begin> ");
        terminal.send("UPSERT 'a' = '1';\r", "has failed").send("COMMIT;\r", "nothing was run").send("", "skink> ");
    }
    for line in ["BEGIN;\r", "UPSERT 'a' = '1'\r", "COMMIT\r"] {
        terminal.send("MULTI\rSET a 1\r", "QUEUED").send(line, "only Redis commands").send("EXEC\r", "EXECABORT");
    }
    // The part of a line that is skipped after an error still starts or ends a transaction.
    terminal.send("GET; BEGIN;\rUPSERT 'a' = '1';\rCOMMIT;\r", "nothing was run");
    terminal.send("BEGIN; READ a; COMMIT;\rDBSIZE\r", "(integer) 0");
    terminal.send("BEGIN; UPSERT 'a' = '1';\r", "begin> ").send("\x03", "discarded").send("", "skink> ");
    terminal.send("BEGIN;\r", "QUEUED").send("UPSERT 'b' = '1';\r", "QUEUED").send(".help get\r", "(Redis command)");
    terminal.send("COMMIT;\rDBSIZE\r", "(integer) 1");
    assert_eq!(terminal.send("BEGIN;\r.quit\r", "not executed").end(""), Some(1));
}

#[test]
#[ignore = "waits until a server counts as hung"]
fn shell_leaves_hung_server_without_resending_write() {
    let _watchdog = Watchdog::minutes(5, "shell_leaves_hung_server_without_resending_write");
    let ([first, second, third], home) = ([(); 3].map(|()| Server::start(&[])), tempdir().unwrap());
    let list = [&first, &second, &third].map(Server::address).join(",");
    let mut terminal = Terminal::connect(&list, home.path(), &[], &[("NO_COLOR", "1")]);
    pause(&first);
    terminal.send("GET n\r", "may be hung").send("", "(nil)");
    pause(&second);
    terminal.send("INCR n\r", "is hung").send("", "may or may not have taken effect");
    terminal.send("GET n\r", &format!("connected to {}", third.address())).send("", "(nil)");
}

#[test]
fn destructive_commands_ask_first() {
    let _watchdog = Watchdog::minutes(5, "destructive_commands_ask_first");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    terminal.send("SET a 1\rFLUSHALL\r", "[y/N]").send("\r", "was not run");
    // A line that was typed ahead is no answer, and still runs.
    terminal.send("flushdb\rSET b 1\rDBSIZE\r", "(integer) 2");
    terminal.send("BEGIN; DELETE WHERE KEY > ''; COMMIT;\r", "[y/N]").send("n\rDBSIZE\r", "(integer) 2");
    terminal.send("DELETE WHERE KEY > 'a';\r", "[y/N]").send("y\rDBSIZE\r", "(integer) 1");
    terminal.send("FLUSHALL\r", "[y/N]").send("y\rDBSIZE\r", "(integer) 0");
}

#[test]
fn change_by_query_asks_and_skips_keys_that_changed() {
    let _watchdog = Watchdog::minutes(5, "change_by_query_asks_and_skips_keys_that_changed");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let (mut terminal, mut wire) = (Terminal::open(&server, home.path(), &[]), server.wire());
    wire.exchange("HSET u:1 age 20; HSET u:2 age 21; HSET u:3 age 22; HSET u:4 age 40", ":1; :1; :1; :1");
    let young = "WHERE KEY IN (SELECT key FROM 'u:%' WHERE age < 30)";
    terminal.send(&format!("DELETE {young};\r"), "This deletes 3 keys. Continue?").send("n\r", "nothing was changed");
    terminal.send(&format!("UPDATE {young} SET age = age + 1;\r"), "This updates 3 keys. Continue?");
    wire.exchange("HSET u:1 age 50; DEL u:2", ":0; :1");
    terminal.send("y\r", "2 keys had changed since the query, and stayed untouched: 'u:1', 'u:2'");
    wire.exchange("HGET u:1 age; EXISTS u:2; HGET u:3 age; HGET u:4 age", "50; :0; 23; 40");
    terminal.send(&format!("DELETE {young};\r"), "This deletes 1 key. Continue?");
    wire.exchange("DEL u:3; HSET u:3 age 23", ":1; :1");
    terminal.send("y\r", "1 key had changed").send("DBSIZE\r", "(integer) 3");
}

#[test]
fn repairs_skip_keys_that_changed_and_wide_rows_are_whole() {
    let _watchdog = Watchdog::minutes(5, "repairs_skip_keys_that_changed_and_wide_rows_are_whole");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let (mut terminal, mut wire) = (Terminal::open(&server, home.path(), &[]), server.wire());
    wire.exchange("RPUSH s:1 a; RPUSH s:2 a; HSET u:1 a X b 1; HSET u:2 a Y b 1", ":1; :1; :2; :2");
    terminal.send("UPDATE 's:%' EXPIRE 1h WHERE true;\r", "This updates 2 keys. Continue?");
    wire.exchange("RPUSH s:1 b", ":2");
    terminal.send("y\r", "stayed untouched: 's:1'");
    terminal.send("UPDATE 'u:%' SET a = lower(a), b = NULL WHERE true;\r", "This updates 2 keys. Continue?");
    wire.exchange("HSET u:1 a Z", ":0");
    terminal.send("y\r", "stayed untouched: 'u:1'");
    wire.exchange("TTL s:1; PERSIST s:2; HVALS u:1; HVALS u:2", ":-1; :1; *2 Z 1; *1 y");

    let whole = format!("key  | u:2\r\nwide | {}\r\n", "y".repeat(90));
    terminal.resize().send("SELECT key, printf('%.90c', a) AS wide FROM 'u:%';\r", &whole);
    // A file that cannot be written does not end the shell.
    terminal.send(".output /dev/full\rPING\r", "cannot write").send(".output\rPING\r", "PONG");
}

#[test]
fn interrupt_ends_query_and_releases_its_snapshot() {
    let _watchdog = Watchdog::minutes(5, "interrupt_ends_query_and_releases_its_snapshot");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    let shell = Pid::from_child(&terminal.shell);
    terminal.send(r#"SET doc:1 '{"a":[1,2]}'"#, "").send("\r", "OK");
    // More often than a server has snapshots.
    for _ in 0..5 {
        let endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM keys, n;\r";
        terminal.send(endless, "Ctrl-C stops");
        server.wire().exchange("INCR writes", ":");
        kill_process(shell, Signal::INT).unwrap();
        terminal.send("", "cancelled").send("", "skink> ");
    }
    terminal.send("SELECT value FROM 'do\t", "c:%'").send(";\r", "{\r\n  \"a\": [\r\n    1,\r\n    2\r\n  ]\r\n}");
}

#[test]
fn interrupt_ends_blocking_command_without_effect() {
    let _watchdog = Watchdog::minutes(5, "interrupt_ends_blocking_command_without_effect");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    terminal.send("BLPOP l 0\r", "\n");
    server.wait_for_info("blocked_clients", |count| count == 1);
    kill_process(Pid::from_child(&terminal.shell), Signal::INT).unwrap();
    terminal.send("", "cancelled").send("", "skink> ");
    server.wait_for_info("blocked_clients", |count| count == 0);
    server.wire().exchange("RPUSH l job", ":1");
    terminal.send("BLPOP l 0\r", "job");
}

#[test]
fn interrupt_cancels_request_and_keeps_shell() {
    let _watchdog = Watchdog::minutes(5, "interrupt_cancels_request_and_keeps_shell");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    pause(&server);
    // The first request waits for its reply, and the second for a new connection.
    for _ in 0..2 {
        // The editor has released the terminal and its signals by the time it ends the line.
        terminal.send("GET a\rSET ahead 1\r", "GET a").send("", "\n");
        kill_process(Pid::from_child(&terminal.shell), Signal::INT).unwrap();
        terminal.send("", "cancelled").send("", "skink> ");
    }
    server.resume();
    terminal.send("DBSIZE\r", "(integer) 0");
    assert_eq!(terminal.end("\x04"), Some(0));
}

#[test]
fn history_is_shared_private_and_optional() {
    let _watchdog = Watchdog::minutes(5, "history_is_shared_private_and_optional");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let file = home.path().join("skink/history");
    assert_eq!(Terminal::open(&server, home.path(), &["--no-history"]).end("PING\r.quit\r"), Some(0));
    assert!(!file.exists());
    let [mut first, mut second] = [(); 2].map(|()| Terminal::open(&server, home.path(), &[]));
    first.send("AUTH pw1\rCONFIG SET requirepass pw2\rACL SETUSER u on >pw3\rMIGRATE h 1 k 0 1 AUTH pw4\r", "");
    first.send("INCRBY n 1\r", "(integer) 1");
    second.send("INCRBY n 2\r", "(integer) 3");
    first.send("INCRBY n 3\r", "(integer) 6");
    // Both shells are killed.
    drop((first, second));
    assert_eq!(fs::read_to_string(&file).unwrap(), "#V2\nINCRBY n 1\nINCRBY n 2\nINCRBY n 3\n");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    Terminal::open(&server, home.path(), &[]).send("\x1b[A\r", "(integer) 9");

    // A FIFO stands in for the null device, whose mode a failing test would change.
    let special = home.path().join("fifo");
    nix::unistd::mkfifo(&special, nix::sys::stat::Mode::empty()).unwrap();
    fs::set_permissions(&special, fs::Permissions::from_mode(0o666)).unwrap();
    fs::remove_file(&file).and_then(|()| std::os::unix::fs::symlink(&special, &file)).unwrap();
    assert_eq!(Terminal::open(&server, home.path(), &[]).end("PING\r.quit\r"), Some(0));
    assert_eq!(fs::metadata(&special).unwrap().permissions().mode() & 0o777, 0o666);
}

#[test]
fn colors_need_a_capable_terminal() {
    let _watchdog = Watchdog::minutes(5, "colors_need_a_capable_terminal");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    for (environment, has_colors) in [(("NO_COLOR", ""), true), (("NO_COLOR", "1"), false), (("TERM", "dumb"), false)] {
        let mut terminal = Terminal::open_with(&server, home.path(), &[], &[environment]);
        let echo = terminal.read_until("STRLEN 'k'\r", "(integer) 0");
        assert_eq!(echo.contains("\x1b[1;32mSTRLEN\x1b[0m \x1b[33m'k'\x1b[0m"), has_colors, "{echo:?}");
        assert_eq!(echo.contains("\x1b[0m"), has_colors, "{echo:?}");
    }
}

#[test]
fn tab_completes_commands_and_keys_unless_pasted() {
    let _watchdog = Watchdog::minutes(5, "tab_completes_commands_and_keys_unless_pasted");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut pairs: Vec<_> = (100..300).map(|number| (format!("user:{number}"), "v")).collect();
    pairs.extend([("it's 100%", "quoted"), ("abc", "kept"), ("a", "v"), ("b", "v")].map(|(k, v)| (k.to_string(), v)));
    redis::cmd("MSET").arg(pairs).exec(&mut server.connect()).unwrap();
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    terminal.send("client getn\t", "client getname").send("\r", "(nil)");
    terminal.send("READ 'it''\t", "'it''s 100%'").send(";\r", "quoted");
    // Completion is not queued in the transaction.
    terminal.send("MULTI\r", "multi> ").send("GET it\t", "\"it's 100%\"").send("\rEXEC\r", "1) \"quoted\"");
    // The keys that are offered all start with `user:1`, except the last.
    terminal.send("STRLEN us\t", "STRLEN user:").send("299\r", "(integer) 1");
    terminal
        .send("DEL ab\t\r", "the line is: DEL ab ")
        .send("", "(integer) 0")
        .send("DEL ab\ta\tb\r", "(integer) 2")
        .send("GET abc\r", "kept");
    pause(&server);
    terminal.send("GET ab\t", "\x07");
    server.resume();
    terminal.send("c\r", "kept");
}

#[test]
fn long_results_are_paged() {
    let _watchdog = Watchdog::minutes(5, "long_results_are_paged");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    super::ranges::fill(&server);
    let open = |pager| Terminal::open_with(&server, home.path(), &[], &[("NO_COLOR", "1"), ("PAGER", pager)]);
    let long = "READ WHERE KEY > '' LIMIT 30;\r";
    let mut terminal = open("sed 's/^/paged /'");
    assert!(!terminal.resize().read_until("READ WHERE KEY > '' LIMIT 3;\r", "(3 rows)").contains("paged"));
    terminal.send(long, "paged (30 rows)").send("", "skink> ");
    server.wire().say(&format!("RPUSH list{}", " x".repeat(1001)));
    terminal.send("READ 'list';\r", "paged warning: showing 1,000").send("", "skink> ");
    assert!(!terminal.read_until(&format!(".pager off\r{long}"), "(30 rows)").contains("paged"));
    open("no-such-pager").resize().send(long, "cannot start the pager").send("", "(30 rows)");
    // This pager quits early. A cursor that stayed open would fail the second read.
    let mut terminal = open("head -n 4");
    for _ in 0..2 {
        let rest = terminal.resize().send("READ WHERE KEY > '';\r", "key:00000").read_until("", "skink> ");
        assert!(!rest.contains("error") && !rest.contains("key:00001"), "{rest}");
    }
}

#[test]
fn interrupt_ends_watch_and_stream() {
    let _watchdog = Watchdog::minutes(5, "interrupt_ends_watch_and_stream");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open_with(
        &server,
        home.path(),
        &[],
        &[("NO_COLOR", "1"), ("PAGER", "sh -c 'echo waiting; read line < \"$XDG_DATA_HOME/go\"; cat > /dev/null'")],
    );
    let shell = Pid::from_child(&terminal.shell);
    terminal.send("INCR n\r.watch\r", "repeats one read").send(".watch 1 FLUSHALL\r", "repeats one read");
    terminal.send("GET n\r.watch 0.05\r", "every 50ms");
    server.wire().say("SET n changed");
    terminal.send("", "changed");
    kill_process(shell, Signal::INT).unwrap();
    terminal.send("", "skink> ");
    // The pager holds up the stream until the signal has been sent.
    super::ranges::fill(&server);
    nix::unistd::mkfifo(&home.path().join("go"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    terminal.resize().send("READ WHERE KEY >= 'a';\r", "waiting");
    kill_process(shell, Signal::INT).unwrap();
    fs::write(home.path().join("go"), "\n").unwrap();
    terminal.send("", "the result is incomplete").send("", "skink> ").send("GET n\r", "changed");
}

#[test]
fn prompt_and_completion_follow_the_database() {
    let _watchdog = Watchdog::minutes(5, "prompt_and_completion_follow_the_database");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    terminal.send("SET key:zero 0\r.use 3\r", "skink[3]> ").send("SET key:three 3\r", "OK").send("", "skink[3]> ");
    terminal.send("GET key:\t", "three").send("\r", "\"3\"");
    terminal.send("SELECT 1;\r", "(1 row)").send(".use 3\r", "skink[3]> ");
    terminal.send("BEGIN;\r", "begin[3]> ").send(".use 4\r", "not allowed").send("ROLLBACK;\r", "skink[3]> ");
    terminal.send("WATCH w\rSET w 1\rMULTI\rSELECT 4\r", "multi[4]> ").send("EXEC\r", "skink[3]> ");
    // A new connection must not forget the failure.
    terminal.send(".use 16\r", "skink[?]> ");
    assert_ne!(server.wire().say("CLIENT KILL TYPE normal"), ":0\\r\\n");
    // The connection closes after that reply.
    let watcher = std::cell::RefCell::new(server.wire());
    wait_until(
        "the shell's connection is closed",
        || watcher.borrow_mut().say("CLIENT LIST").matches(" addr=").count() == 1,
        String::new,
    );
    terminal.send("DEL key:three\r", "was not run").send("SELECT 3\rDBSIZE\r", "(integer) 2");
    terminal.send("FLUSHALL\r", "in all databases").send("n\rFLUSHDB\r", "in the selected database");
    terminal.send("y\rDBSIZE\r", "(integer) 0").send("RESET\r", "skink> ").send("DBSIZE\r", "(integer) 1");
}

#[test]
fn no_mode_passes_stored_escape_sequences() {
    let _watchdog = Watchdog::minutes(5, "no_mode_passes_stored_escape_sequences");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let text = "\x1b]0;title\x07\u{9b}2J";
    let queue = format!("bull:{text}:meta");
    for key in ["h", &queue] {
        server.wire().call(&[b"HSET", key.as_bytes(), text.as_bytes(), text.as_bytes()]);
    }
    server.wire().call(&[b"SET", text.as_bytes(), format!("[\"{text}\"]").as_bytes()]);
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    let reads = "READ 'h'; READ WHERE KEY > ''; SELECT * FROM 'h'; DESCRIBE 'h'; SHOW QUEUES; HGETALL h";
    for mode in ["table", "vertical", "list", "csv", "raw", "json"] {
        let shown = terminal.read_until(&format!(".mode {mode}\r{reads}\r.tables\rECHO \"\\x65nd\"\r"), "\"end\"");
        assert!(shown.contains("title") || shown.contains("7469746c65"), "{mode}: {shown:?}");
        assert!(!shown.contains("\x1b]") && !shown.contains(['\x07', '\u{9b}']), "{mode}: {shown:?}");
    }
}
