//! Tracks recently active connections, to decide whether an IO thread may block on the disk without delaying others.

/// Number of consecutive requests from the same one or two connections after which no others are expected.
const STREAK: u32 = 32;
/// Maximum batch size to execute inline for a single connection, which waits for all the commands anyway.
const COMMANDS_OF_ONE: usize = 64;
/// The same for two connections. With more commands it pays to read one's requests while executing the other's.
const COMMANDS_OF_TWO: usize = 2;

/// The IDs (from 1) of the two most recently active connections, and two streaks: consecutive requests from the last
/// connection, and consecutive writes from either of the two.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ActiveConnections {
    last: [u64; 2],
    streaks: [u32; 2],
}

impl ActiveConnections {
    /// Records activity on a connection; a pipeline counts once. A read ends the two-connection streak, because it
    /// should not wait for the other connection's write to reach the disk.
    pub(super) fn record(&mut self, connection: u64, waits_for_write: bool) {
        let [last, one_before] = self.last;
        let next = |streak: u32, continues| if continues { streak.saturating_add(1) } else { 0 };
        self.streaks = [
            next(self.streaks[0], connection == last),
            next(self.streaks[1], waits_for_write && (connection == last || connection == one_before)),
        ];
        if connection != last {
            self.last = [connection, last];
        }
    }

    pub(super) fn is_one(self) -> bool {
        self.streaks[0] >= STREAK
    }

    /// Returns how many commands the IO thread may execute inline without delaying other connections.
    pub(super) fn inline_limit(&self) -> usize {
        match self.streaks {
            [one, _] if one >= STREAK => COMMANDS_OF_ONE,
            [_, two] if two >= STREAK => COMMANDS_OF_TWO,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ActiveConnections, COMMANDS_OF_ONE, COMMANDS_OF_TWO, STREAK};

    fn after(connections: impl IntoIterator<Item = u64>) -> usize {
        after_all(connections.into_iter().map(|connection| (connection, true)))
    }

    /// Each item is a connection ID and whether it writes.
    fn after_all(asked: impl IntoIterator<Item = (u64, bool)>) -> usize {
        let mut active_connections = ActiveConnections::default();
        asked.into_iter().for_each(|(connection, writes)| active_connections.record(connection, writes));
        active_connections.inline_limit()
    }

    #[test]
    fn inline_execution_needs_at_most_two_connections() {
        let turns = 10 * u64::from(STREAK);
        assert_eq!(after((0..turns).map(|_| 7)), COMMANDS_OF_ONE);
        assert_eq!(after((0..turns).map(|turn| 7 + turn % 2)), COMMANDS_OF_TWO);
        assert_eq!(after((0..turns).map(|turn| 7 + turn % 3)), 0);
        assert_eq!(after((0..turns).map(|_| 7).chain([8])), 0, "a new connection ends the streak");
        assert_eq!(after([7; 3]), 0);
    }

    #[test]
    fn reader_does_not_wait_for_other_writer() {
        let turns = 10 * u64::from(STREAK);
        assert_eq!(after_all((0..turns).map(|turn| (7 + turn % 2, turn % 2 == 0))), 0);
        assert_eq!(after_all((0..turns).map(|turn| (7, turn % 2 == 0))), COMMANDS_OF_ONE, "it delays only itself");
    }
}
