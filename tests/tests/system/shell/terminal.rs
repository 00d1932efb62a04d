//! The interactive shell, in a pseudo-terminal.

use nix::fcntl::OFlag;
use nix::pty::{grantpt, posix_openpt, ptsname_r, unlockpt};
use nix::sys::termios::{LocalFlags, tcgetattr};
use rustix::process::{Pid, Signal, kill_process};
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
        let master = posix_openpt(OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_CLOEXEC).unwrap();
        grantpt(&master).and_then(|()| unlockpt(&master)).unwrap();
        let path = ptsname_r(&master).unwrap();
        let device =
            || File::options().read(true).write(true).custom_flags(OFlag::O_NOCTTY.bits()).open(&path).unwrap();
        let mut command = Command::new(binary::skink());
        command.args(["shell", "--connect", server.address()]).args(flags);
        command.env("TERM", "xterm").env("XDG_DATA_HOME", home).env_remove("SKINK_NO_HISTORY");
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
        self.keyboard.write_all(keys.as_bytes()).unwrap();
        loop {
            if let Some((_, rest)) = self.screen.split_once(expected) {
                self.screen = rest.to_string();
                return self;
            }
            match self.output.recv_timeout(Duration::from_secs(50)) {
                Ok(piece) => self.screen.push_str(&String::from_utf8_lossy(&piece)),
                Err(error) => panic!("no {expected:?} ({error}) in {:?}", self.screen),
            }
        }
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
fn pause(server: &Server) {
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
    terminal.send("SELECT 1;\r", "hint: ").send("EXISTS a\r", "(integer) 1");
    terminal.send("DEL b /* and not\rDEL a\r*/\r", "before a comment");
    terminal.send("MULTI\r", "multi> ").send("DEL a\rDEL b # old\rEXEC\r", "EXECABORT");
    terminal.send("help get\r", "GET (Redis command)");
    terminal.send("DELETE 'a'\r", "...> ").send("\x03", "skink> ").send("DELETE 'a'\r", "...> ");
    assert_eq!(terminal.end("\x04"), Some(1));
    assert_eq!(server.wire().say("EXISTS a"), ":1\\r\\n");
}

#[test]
fn destructive_commands_ask_first() {
    let _watchdog = Watchdog::minutes(5, "destructive_commands_ask_first");
    let (server, home) = (Server::start(&[]), tempdir().unwrap());
    let mut terminal = Terminal::open(&server, home.path(), &[]);
    terminal.send("SET a 1\rFLUSHALL\r", "[y/N]").send("\r", "was not run");
    // A line that was typed ahead is no answer, and still runs.
    terminal.send("flushdb\rSET b 1\rDBSIZE\r", "(integer) 2");
    terminal.send("FLUSHALL\r", "[y/N]").send("y\rDBSIZE\r", "(integer) 0");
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
