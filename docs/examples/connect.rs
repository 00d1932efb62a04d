//! Needs the `sentinel` feature of the `redis` crate.

use redis::sentinel::{SentinelClient, SentinelClientBuilder, SentinelServerType};
use redis::{Cmd, Connection, ConnectionAddr, FromRedisValue, RedisResult};
use std::time::Duration;

pub struct Database {
    sentinels: SentinelClient,
    connection: Option<Connection>,
}

impl Database {
    pub fn new(sentinels: Vec<ConnectionAddr>, user: &str, password: &str) -> RedisResult<Self> {
        let sentinels = SentinelClientBuilder::new(sentinels, "skink", SentinelServerType::Master)?
            .set_client_to_sentinel_username(user)
            .set_client_to_sentinel_password(password)
            .set_client_to_redis_username(user)
            .set_client_to_redis_password(password)
            .build()?;
        Ok(Self { sentinels, connection: None })
    }

    /// Sends a command once. After an error, the next call asks the sentinels again.
    pub fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> RedisResult<T> {
        let mut connection = self.connection.take().map_or_else(|| self.sentinels.get_connection(), Ok)?;
        connection.set_read_timeout(Some(Duration::from_secs(11)))?;
        let reply = command.query(&mut connection)?;
        self.connection = Some(connection);
        Ok(reply)
    }
}
