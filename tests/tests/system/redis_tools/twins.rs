//! A Redis 8 and a Skink that get the same requests, and must give the same replies.

use skink_tests::{RedisServer, Server, Watchdog, Wire};

pub struct Twins {
    pub redis: RedisServer,
    pub skink: Server,
    _watchdog: Watchdog,
}

impl Twins {
    pub fn start(test: &'static str) -> Twins {
        let _watchdog = Watchdog::minutes(5, test);
        Twins { redis: RedisServer::start_program("redis8-server", &[]), skink: Server::start(&[]), _watchdog }
    }

    /// Opens a connection to each, in this version of the protocol.
    pub fn connect(&self, version: u8) -> TwinWires {
        let mut wires = [self.redis.wire(), self.skink.wire()];
        wires.iter_mut().for_each(|wire| _ = wire.say(&format!("HELLO {version}")));
        TwinWires(wires)
    }
}

/// A connection to Redis, and one to Skink.
pub struct TwinWires(pub [Wire; 2]);

impl TwinWires {
    /// Sends a request. Returns the reply as escaped text.
    #[track_caller]
    pub fn call(&mut self, arguments: &[&str]) -> String {
        let bytes = Vec::from_iter(arguments.iter().map(|argument| argument.as_bytes()));
        let [redis, skink] = self.0.each_mut().map(|wire| wire.call(&bytes).escape_ascii().to_string());
        assert_eq!(skink, redis, "Skink differs from Redis in {arguments:?}");
        skink
    }

    /// Sends requests that are separated by semicolons, and whose words are separated by spaces.
    #[track_caller]
    pub fn run(&mut self, script: &str) {
        for line in script.split(';') {
            self.call(&Vec::from_iter(line.split_whitespace()));
        }
    }

    /// Returns the [words](Wire::words) of the next message.
    #[track_caller]
    pub fn next_message(&mut self) -> String {
        let [redis, skink] = self.0.each_mut().map(Wire::words);
        assert_eq!(skink, redis, "Skink differs from Redis in a message");
        skink
    }

    /// Returns the words of the messages that precede the reply to a `PING`.
    #[track_caller]
    pub fn messages(&mut self) -> Vec<String> {
        self.0.iter_mut().for_each(|wire| wire.exchange("PING marker", ""));
        std::iter::from_fn(|| Some(self.next_message()).filter(|words| !words.ends_with("marker"))).collect()
    }
}
