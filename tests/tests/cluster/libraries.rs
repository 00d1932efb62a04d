//! Client libraries during a failover: they see errors, reconnect and continue.

use crate::SMALL;
use redis::{Commands, RedisResult};
use skink_tests::cluster::{REPLICAS, others};
use skink_tests::{Cluster, Watchdog, tools};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);

/// Tries the replicas in turn until one answers.
fn retry<T>(cluster: &[redis::Client], ask: impl Fn(&mut redis::Connection) -> RedisResult<T>) -> T {
    let began = Instant::now();
    for client in cluster.iter().cycle() {
        let answer = client.get_connection_with_timeout(Duration::from_secs(1)).and_then(|mut connection| {
            connection.set_read_timeout(Some(Duration::from_secs(10)))?;
            ask(&mut connection)
        });
        match answer {
            Ok(answer) => return answer,
            Err(error) => assert!(began.elapsed() < PATIENCE, "no replica answers: {error}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    unreachable!("the cycle never ends")
}

#[test]
fn redis_crate_survives_failover() {
    let _watchdog = Watchdog::minutes(5, "redis_crate_survives_failover");
    let mut cluster = Cluster::start(SMALL);
    let addresses = cluster.addresses();
    let open = |query: &str| {
        let client = |replica| redis::Client::open(format!("redis://{}/{query}", addresses.client(replica))).unwrap();
        REPLICAS.map(client)
    };
    for (round, clients) in [open(""), open("?protocol=resp3")].iter().enumerate() {
        let leader = cluster.leader();
        // Open a connection to a follower before the failover.
        let mut connection = clients[leader % 3].get_connection().unwrap();
        let () = connection.set("before", round).unwrap();
        cluster.kill9(leader);
        let () = retry(clients, |connection| connection.set("k", round));
        // That connection stays open, and at worst gets errors while there is no quorum.
        let began = Instant::now();
        while let Err(error) = connection.get::<_, usize>("k") {
            assert!(began.elapsed() < PATIENCE, "{error}");
        }
        assert_eq!(connection.get::<_, usize>("before").unwrap(), round);
        let mut pipe = redis::pipe();
        pipe.atomic().set("a", round).get("k");
        let ((), seen): ((), usize) = retry(clients, |connection| pipe.query(connection));
        assert_eq!(seen, round);
        cluster.restart(leader);
        let only = &clients[leader - 1..leader];
        assert_eq!(retry(only, |connection| connection.get::<_, usize>("a")), round);
    }
    cluster.finish();
}

#[test]
fn async_redis_crate_survives_failover() {
    let _watchdog = Watchdog::minutes(5, "async_redis_crate_survives_failover");
    let mut cluster = Cluster::start(SMALL);
    let leader = cluster.leader();
    let open = |replica| redis::Client::open(format!("redis://{}/", cluster.addresses().client(replica))).unwrap();
    let clients: Vec<redis::Client> = others(leader).into_iter().map(open).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut tasks = Vec::new();
        for task in 0..30_i64 {
            let config = redis::AsyncConnectionConfig::new().set_response_timeout(Some(PATIENCE));
            let client = &clients[task as usize % clients.len()];
            let mut connection = client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
            tasks.push(tokio::spawn(async move {
                for round in 0..40_i64 {
                    // These replicas stay up, and a new leader is elected before the request times out.
                    let () = redis::AsyncCommands::set(&mut connection, format!("task:{task}"), round).await.unwrap();
                    let key = format!("task:{task}");
                    let own: i64 = redis::AsyncCommands::get(&mut connection, key).await.unwrap();
                    assert_eq!(own, round);
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.kill9(leader);
        for task in tasks {
            task.await.unwrap();
        }
    });
    cluster.restart(leader);
    cluster.finish();
}

/// The redis-py script. It prints `go` when the leader may be killed, and `done` at the end.
const PYTHON: &str = r#"
import sys, time, redis
from redis.retry import Retry
from redis.backoff import ConstantBackoff
hosts = [address.split(":") for address in sys.argv[1:]]
retry = lambda: Retry(ConstantBackoff(0.1), 20)
errors = [redis.ConnectionError, redis.TimeoutError, redis.ResponseError]
dbs = [redis.Redis(host=host, port=int(port), retry=retry(), retry_on_error=errors) for host, port in hosts]
def patiently(do, *arguments):
    # Version 4 does not retry a refused connection.
    for attempt in range(100):
        try:
            return do(*arguments)
        except redis.ConnectionError:
            time.sleep(0.1)
    return do(*arguments)
for number in range(600):
    db = dbs[number % len(dbs)]
    assert patiently(db.set, "k", number)
    for other in dbs:
        seen = int(patiently(other.get, "k"))
        assert seen == number, (number, seen)
    if number == 200:
        print("go", flush=True)
    if number >= 200:
        time.sleep(0.005)
print("done", flush=True)
"#;

#[test]
#[ignore = "needs redis-py"]
fn redis_py_survives_failover() {
    let _watchdog = Watchdog::minutes(5, "redis_py_survives_failover");
    let python = tools::python_with("redis");
    let mut cluster = Cluster::start(SMALL);
    let mut child = Command::new(python)
        .args(["-c", PYTHON])
        .args(REPLICAS.map(|replica| cluster.addresses().client(replica)))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "go");
    let leader = cluster.leader();
    cluster.kill9(leader);
    std::thread::sleep(Duration::from_millis(700));
    cluster.restart(leader);
    assert_eq!(lines.next().map(Result::unwrap).as_deref(), Some("done"));
    assert!(child.wait().unwrap().success());
    cluster.finish();
}
