//! Job queues, caches, locks and other libraries that build on Redis, as listed in `docs/guide/from-redis.md`. The
//! programs in `frameworks/` make most assertions, and pass against Redis too.
//!
//! The servers have their default timeouts. A program that fails on any error reply therefore runs last.

use super::EXAMPLES;
use super::program::Program;
use crate::SMALL;
use skink_tests::cluster::{REPLICAS, others};
use skink_tests::small_disk::SmallDisk;
use skink_tests::tools::{node_with_redis_clients as node, python_with_redis_py as python};
use skink_tests::{Cluster, LiveImport, RedisServer, Server, Watchdog, guide, server};
use std::collections::BTreeSet;
use std::process::Command;

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/applications/frameworks");
const BULLMQ_LOAD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/bullmq/load.js");

/// Starts `command` in the folder of the programs, with space-separated `arguments`.
fn start(command: &mut Command, arguments: &str) -> Program {
    Program::start(command.current_dir(PROGRAMS).args(arguments.split(' ')))
}

/// Returns the URLs of both followers and then the leader.
fn urls(cluster: &Cluster) -> Vec<String> {
    let leader = cluster.leader();
    let replicas = others(leader).into_iter().chain([leader]);
    replicas.map(|replica| format!("redis://{}", cluster.addresses().client(replica))).collect()
}

/// Runs a program that takes the URLs of all replicas.
fn run(mut interpreter: Command, program: &'static str) {
    let _watchdog = Watchdog::minutes(10, program);
    let cluster = Cluster::start(SMALL);
    start(interpreter.arg(program), &urls(&cluster).join(" ")).finish();
    cluster.finish();
}

/// Runs programs as the security guide's users, and checks that none was denied anything, even without failing.
/// `run` gets a function that returns the [`urls`] for a user.
fn with_users(run: impl FnOnce(&dyn Fn(&str) -> Vec<String>)) {
    // Without access to channels and scripts, a library that does not log in fails.
    let users = ["user default on nopass ~* +@all -@scripting\n".into(), guide::user("app"), guide::user("jobs")];
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, users.concat()).unwrap();
    let cluster = Cluster::start_with_tls(&[SMALL, &["--acl-file", file.path().to_str().unwrap()]].concat());
    let urls = urls(&cluster);
    run(&|user| urls.iter().map(|url| url.replace("//", &format!("//{user}:{}@", guide::password(user)))).collect());
    for replica in REPLICAS {
        assert_eq!(cluster.wire(replica).say("ACL LOG"), "*0\\r\\n");
    }
    cluster.finish();
}

#[test]
#[ignore = "runs last, and needs Python, pip, Ruby and Sidekiq"]
fn celery_rq_and_sidekiq_run_jobs() {
    let _watchdog = Watchdog::minutes(10, "celery_rq_and_sidekiq_run_jobs");
    with_users(|urls| {
        // Sidekiq has no prefix for its keys.
        let (app, jobs) = (urls("app"), urls("jobs"));
        let start_all = |at: usize, [celery, rq, sidekiq]: [&str; 3]| {
            [(python(), &app, celery), (python(), &app, rq), (Command::new("ruby"), &jobs, sidekiq)].map(
                |(mut interpreter, urls, arguments)| {
                    start(interpreter.env("REDIS_URL", &urls[at]).env("RQ_KEY_PREFIX", "app"), arguments)
                },
            )
        };
        let workers = [1, 2].map(|at| {
            let celery = format!("-m celery --app celery_app worker --concurrency 2 --logfile /dev/stdout -n w{at}");
            let rq = format!("-m rq.cli worker --with-scheduler --url {}", app[at]);
            start_all(at, [&celery, &rq, "-S sidekiq --require ./sidekiq_app.rb"])
        });
        for program in start_all(0, ["celery_app.py", "rq_app.py", "sidekiq_app.rb"]) {
            program.finish();
        }
        drop(workers);
    });
}

#[test]
#[ignore = "needs Node, npm, Python, pip, Ruby and Sidekiq"]
fn show_queues_has_the_counts_of_each_library() {
    let _watchdog = Watchdog::minutes(10, "show_queues_has_the_counts_of_each_library");
    let server = Server::start(&[]);
    let url = format!("redis://{}", server.address());
    let programs = [(node(), "js"), (python(), "py"), (Command::new("ruby"), "rb")].map(|(mut interpreter, kind)| {
        start(interpreter.envs([("REDIS_URL", &url[..]), ("RQ_KEY_PREFIX", "shop")]), &format!("queue_counts.{kind}"))
    });
    let expected = BTreeSet::from_iter(programs.into_iter().flat_map(Program::finish));
    let shown = server::run(["shell", "--connect", server.address(), "-c", ".mode csv\nSHOW QUEUES;"]).text;
    let aged = |row: &str| match row.strip_suffix(if row.contains("(all)") { "," } else { ",yes" }) {
        Some(row) if row.ends_with(',') => row.to_string(),
        Some(row) => format!("{}aged", row.trim_end_matches(|it| it != ',')),
        None => panic!("{row} is not protected"),
    };
    assert_eq!(BTreeSet::from_iter(shown.lines().skip(1).map(aged)), expected);
    assert_eq!(expected.len(), 10);
}

#[test]
#[ignore = "runs last, and needs Ruby and Sidekiq"]
fn sidekiq_retries_a_large_job() {
    let _watchdog = Watchdog::minutes(10, "sidekiq_retries_a_large_job");
    let cluster = Cluster::start(&[]);
    let urls = urls(&cluster);
    let ruby = |url: &str, arguments| start(Command::new("ruby").env("REDIS_URL", url), arguments);
    let worker = ruby(&urls[1], "-S sidekiq --require ./sidekiq_large_job.rb");
    ruby(&urls[0], "sidekiq_large_job.rb").finish();
    drop(worker);
    cluster.finish();
}

#[test]
#[ignore = "runs last, and needs Node and npm"]
fn bullmq_runs_jobs() {
    let _watchdog = Watchdog::minutes(10, "bullmq_runs_jobs");
    with_users(|urls| drop(start(node().arg("bullmq.js"), &urls("app").join(" ")).finish()));
}

#[test]
#[ignore = "runs last, and needs Node and npm"]
fn bullmq_trims_a_backlog_and_adds_a_wide_flow() {
    let _watchdog = Watchdog::minutes(10, "bullmq_trims_a_backlog_and_adds_a_wide_flow");
    let cluster = Cluster::start(&[]);
    start(node().arg("bullmq_backlog.js"), &urls(&cluster).join(" ")).finish();
    cluster.finish();
}

/// Starts a cluster whose disks have space for about 40 MiB of data.
fn start_on_small_disks() -> ([SmallDisk; 3], Cluster) {
    let disks = [64; 3].map(SmallDisk::mount);
    let options = ["--segments", "32", "--log-file-mb", "8", "--max-value-mb", "2"];
    let cluster = Cluster::start_on(&options, |_, replica| disks[replica - 1].path("data"));
    (disks, cluster)
}

#[test]
#[ignore = "runs last, and needs root, Node and npm"]
fn bullmq_works_off_a_backlog_that_fills_the_disks() {
    let _watchdog = Watchdog::minutes(10, "bullmq_works_off_a_backlog_that_fills_the_disks");
    let (_disks, cluster) = start_on_small_disks();
    start(node().arg("bullmq_full_disk.js"), &urls(&cluster).join(" ")).finish();
    cluster.finish();
}

#[test]
#[ignore = "runs last, and needs root, Ruby and Sidekiq"]
fn sidekiq_works_off_a_backlog_that_fills_the_disks() {
    let _watchdog = Watchdog::minutes(10, "sidekiq_works_off_a_backlog_that_fills_the_disks");
    let (_disks, cluster) = start_on_small_disks();
    let (urls, runs) = (urls(&cluster), cluster.folder().join("runs"));
    let ruby = |url: &str, arguments| start(Command::new("ruby").env("REDIS_URL", url).env("RUNS", &runs), arguments);
    let mut producer = ruby(&urls[0], "sidekiq_full_disk.rb");
    assert_eq!(producer.next().as_deref(), Some("full"));
    let worker = ruby(&urls[1], "-S sidekiq --require ./sidekiq_full_disk.rb");
    producer.finish();
    drop(worker);
    cluster.finish();
}

#[test]
#[ignore = "runs last, and needs Python and pip"]
fn django_redis_counts_every_increment() {
    run(python(), "django_cache.py");
}

#[test]
#[ignore = "runs last, and needs Python and pip"]
fn redis_py_lock_is_exclusive() {
    run(python(), "redis_py_lock.py");
}

#[test]
#[ignore = "runs last, and needs Node and npm"]
fn rate_limiter_allows_exactly_its_limit() {
    run(node(), "rate_limiter.js");
}

#[test]
#[ignore = "runs last, and needs Node and npm"]
fn socket_io_reaches_all_servers() {
    run(node(), "socket_io.js");
}

#[test]
#[ignore = "runs last, and needs Node and npm"]
fn job_queue_example_runs() {
    let _watchdog = Watchdog::minutes(10, "job_queue_example_runs");
    let cluster = Cluster::start(SMALL);
    let host = cluster.addresses().host(cluster.follower());
    let output = start(node().arg(format!("{EXAMPLES}/job-queue.js")), &host).finish();
    assert_eq!(output, ["welcome: sent to ann@example.com"]);
}

#[test]
#[ignore = "needs Node and npm"]
fn bullmq_completes_every_job_while_each_replica_is_killed() {
    const STEP: usize = 2500;
    let _watchdog = Watchdog::minutes(10, "bullmq_completes_every_job_while_each_replica_is_killed");
    let mut cluster = Cluster::start_with_sentinels(SMALL);
    let sentinels = REPLICAS.map(|replica| cluster.addresses().sentinel(replica)).join(",");
    // On a busy machine, shorter locks expire before their jobs are completed.
    let arguments = format!("--sentinels {sentinels} --jobs 10000 --step {STEP} --lock 30000");
    let mut load = start(node().arg(BULLMQ_LOAD), &arguments);
    let wait_for_adds = |load: &mut Program, count| {
        assert_eq!(load.filter(|line| line.split(' ').nth(1) == Some("added")).take(count).count(), count);
    };
    let mut spared = REPLICAS.to_vec();
    while !spared.is_empty() {
        // Prefer the leader, which at least the first two victims normally are.
        let leader = cluster.leader();
        let victim = spared.remove(spared.iter().position(|replica| *replica == leader).unwrap_or(0));
        load.proceed();
        wait_for_adds(&mut load, STEP / 2);
        cluster.kill9(victim);
        wait_for_adds(&mut load, STEP / 2);
        cluster.restart(victim);
        cluster.wait_for_info(victim, "replica_state", |state| state == "serving");
    }
    load.proceed();
    let summary = load.finish().pop().unwrap();
    assert!(summary.contains(" done added=10000 completed=10000 failed=0 lost=0 "), "{summary}");
    cluster.finish();
}

#[test]
#[ignore = "runs last, and needs Node, npm and redis72-server"]
fn bullmq_finishes_a_queue_imported_from_redis() {
    let _watchdog = Watchdog::minutes(10, "bullmq_finishes_a_queue_imported_from_redis");
    let (redis, cluster) = (RedisServer::start(), Cluster::start(SMALL));
    let source = format!("redis://{}", redis.wire().stream().peer_addr().unwrap());
    let destination = cluster.addresses().client(cluster.leader());
    start(&mut node(), &format!("bullmq_move.js begin {source}")).finish();
    let import = server::run(["import", "--from", &source, "--connect", &destination]);
    assert_eq!(import.code, Some(0), "{}", import.text);
    drop(redis);
    start(&mut node(), &format!("bullmq_move.js finish {}", urls(&cluster)[0])).finish();
    cluster.finish();
}

#[test]
#[ignore = "runs last, and needs Node, npm and valkey-server"]
fn bullmq_finishes_a_queue_that_was_followed_through_a_failover() {
    let _watchdog = Watchdog::minutes(10, "bullmq_finishes_a_queue_that_was_followed_through_a_failover");
    let (valkey, mut cluster) = (RedisServer::start_program("valkey-server", &[]), Cluster::start(SMALL));
    let leader = cluster.leader();
    let followers = others(leader);
    let servers = [leader, followers[0], followers[1]].map(|replica| cluster.addresses().client(replica));
    // A write at a replica that the import was not given is noticed too.
    let mut import = LiveImport::ready(valkey.address(), &servers[0]);
    cluster.wire(followers[0]).insist_on("FLUSHALL");
    import.confirm();
    import.expect_end(1, "another client");

    let mut application = start(&mut node(), &format!("bullmq_follow.js run redis://{}", valkey.address()));
    assert_eq!(application.next().as_deref(), Some("started"));
    let mut import = LiveImport::ready(valkey.address(), &servers.join(","));
    cluster.kill9(leader);
    import.wait_for("comparing all keys again");
    application.proceed();
    let jobs = application.finish().concat();
    import.succeed();
    drop(valkey);
    start(&mut node(), &format!("bullmq_follow.js finish redis://{} {jobs}", servers[1])).finish();
    cluster.restart(leader);
    cluster.finish();
}

#[test]
#[ignore = "needs Python, pip and valkey-server"]
fn rq_runs_each_job_once_across_a_live_import() {
    let _watchdog = Watchdog::minutes(10, "rq_runs_each_job_once_across_a_live_import");
    let (valkey, skink) = (RedisServer::start_program("valkey-server", &[]), Server::start(&[]));
    let mut application = start(&mut python(), &format!("rq_follow.py run redis://{} 200", valkey.address()));
    assert_eq!(application.next().as_deref(), Some("started"));
    let mut import = LiveImport::ready(valkey.address(), skink.address());
    import.confirm();
    assert!(import.wait_for("nothing is finished").contains("lib-name=redis-py"));
    application.proceed();
    let jobs = application.finish().concat();
    import.succeed();
    // The backlog also moves out again. Each server then has its own copy of it.
    let back = RedisServer::start_program("valkey-server", &[]);
    let (from, to) = (format!("redis://{}", skink.address()), format!("redis://{}", back.address()));
    let export = skink_tests::server::run(["export", "--connect", &from, "--to", &to]);
    assert_eq!(export.code, Some(0), "{}", export.text);
    drop(valkey);
    for url in [from, to] {
        start(&mut python(), &format!("rq_follow.py finish {url} {jobs}")).finish();
    }
}
