//! The job libraries that applications use, such as Sidekiq and Celery: how each fetches its jobs, and where it keeps
//! its queues. Redelivery, eviction and `SHOW QUEUES` follow this table. `docs/reference/redelivery.md` and
//! `docs/reference/statements.md` describe it for users.
//!
//! The jobs in a list have one of three forms, which a `Keep` recognizes: Sidekiq and Resque store *calls*, RQ stores
//! *IDs*, and Celery stores *messages*. A call here is a job, not a script call.

use Front::{First, Last, Priorities};
use Size::{Hash, List, PoppedLists, SortedSet, SumOfFields};
use memchr::memmem;
use skink_engine::command::family::delivery::Keep;
use skink_engine::command::family::list::Side;

/// The name of a key after the application's prefix. A `*` stands for the name of the queue.
pub(crate) type Template = &'static str;

/// What a library sends and stores.
pub(crate) struct Library {
    pub(crate) name: &'static str,
    pub(crate) layout: Layout,
    /// The side from which its workers pop.
    pub(crate) side: Side,
    /// Its defaults for `--redeliver`. None begins with a wildcard: locks and semaphores put a prefix of their own
    /// before a name that the user chooses, and most keys then fail at their first byte.
    pub(crate) patterns: &'static [&'static str],
    /// Its default prefix, which is not shown.
    pub(crate) prefix: &'static str,
    /// How the keys begin that reveal its queues with the usual prefixes. These are searched in any database.
    pub(crate) usual_keys: &'static [&'static str],
    /// Globs for all its keys after the prefix, separated by spaces. Those of a marked queue begin with its name instead.
    pub(crate) keys: &'static str,
    /// The figures of each queue.
    pub(crate) counts: Counts,
    /// The figures that the library keeps only for all its queues together.
    pub(crate) shared: Counts,
    /// Where to find the jobs that have waited longest, and their times.
    pub(crate) oldest: Option<(&'static [Front], Timestamp)>,
}

/// The evidence by which a library's queues are recognized, under any name and prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// A queue has the hash [`MARKER`]. Jobs stay on the server while they run, so they need no redelivery.
    Marked,
    /// A queue is a list `queue:NAME` of [calls](Keep::CALL). The set `queues` has its name.
    Calls,
    /// A queue is a list `queue:NAME` of [IDs](Keep::ID), each with a hash `job:ID`. The set `queues` has its key.
    Ids,
    /// A queue is a list of [messages](Keep::MESSAGE), and one more for each priority. Sets of [`BINDINGS`] name it.
    Messages,
    /// A queue is a list that only a pattern identifies.
    Unmarked,
}

/// The hash of a [marked](Layout::Marked) queue, and a field that it always has.
pub(crate) const MARKER: (Template, &str) = ("*:meta", "opts.maxLenEvents");
/// What precedes the name in the list of a queue of calls or IDs.
pub(crate) const QUEUE: &str = "queue:";
/// The set of those queues.
pub(crate) const REGISTRY: &str = "queues";
/// What precedes an ID in the hash of its job.
pub(crate) const JOB: &str = "job:";
/// The default prefix of a queue of IDs. An application may change it for some kinds of key, and keep it for others.
pub(crate) const RQ_PREFIX: &str = "rq:";
/// What precedes the name of an exchange in the set of its bindings.
pub(crate) const BINDINGS: &str = "_kombu.binding.";

/// What to add up for each figure. Without any part, the figure is unknown.
pub(crate) struct Counts {
    pub(crate) waiting: &'static [Size],
    pub(crate) delayed: &'static [Size],
    pub(crate) active: &'static [Size],
    pub(crate) failed: &'static [Size],
}

const UNKNOWN: Counts = Counts { waiting: &[], delayed: &[], active: &[], failed: &[] };

/// A number of jobs. A key of another type has none.
pub(crate) enum Size {
    /// The lists from which workers pop the queue's jobs.
    PoppedLists,
    List(Template),
    SortedSet(Template),
    Hash(Template),
    /// The sum of a field of the hashes that a set names.
    SumOfFields {
        set: Template,
        field: &'static str,
    },
}

/// The jobs that a worker would take next.
pub(crate) enum Front {
    /// The first element of a list.
    First(Template),
    /// The last element of a list.
    Last(Template),
    /// The first member of each priority in a sorted set, whose scores are `priority * 2^32 + counter`.
    Priorities(Template),
}

/// Where a job has its time.
pub(crate) enum Timestamp {
    /// In a field of the hash whose name continues with the job's element.
    Field { hash: Template, field: &'static str },
    /// In `enqueued_at` of the JSON object that is its element.
    EnqueuedAt,
}

const BULLMQ: Library = Library {
    layout: Layout::Marked,
    prefix: "bull:",
    usual_keys: &["bull:", "{bull}:"],
    counts: Counts {
        waiting: &[List("*:wait"), List("*:paused"), SortedSet("*:prioritized")],
        delayed: &[SortedSet("*:delayed"), SortedSet("*:waiting-children")],
        active: &[List("*:active")],
        failed: &[SortedSet("*:failed")],
    },
    oldest: Some((
        &[Last("*:wait"), Last("*:paused"), Priorities("*:prioritized")],
        Timestamp::Field { hash: "*:", field: "timestamp" },
    )),
    ..unmarked("BullMQ", &[])
};

const SIDEKIQ: Library = Library {
    layout: Layout::Calls,
    usual_keys: &["queues", "schedule", "retry", "dead"],
    keys: "queue:* queues schedule retry dead processes profiles stat:processed* stat:failed* j|* h|* \
           it-????????????????????????",
    shared: Counts {
        waiting: &[],
        delayed: &[SortedSet("schedule"), SortedSet("retry")],
        active: &[SumOfFields { set: "processes", field: "busy" }],
        failed: &[SortedSet("dead")],
    },
    oldest: Some((&[Last("queue:*")], Timestamp::EnqueuedAt)),
    ..unmarked("Sidekiq", &["queue:*", "sidekiq*:queue:*"])
};

const CELERY: Library = Library {
    layout: Layout::Messages,
    usual_keys: &[BINDINGS],
    keys: "celery* *celery-task*-meta-* *chord-unlock-* *_kombu.* *unacked *unacked_index *unacked_mutex",
    shared: Counts { active: &[Hash("unacked")], ..UNKNOWN },
    ..unmarked("Celery", &["celery*"])
};

const RQ: Library = Library {
    layout: Layout::Ids,
    side: Side::Left,
    prefix: RQ_PREFIX,
    usual_keys: &["rq:queues"],
    keys: "queue:* queues job:* results:* wip:* finished:* failed:* scheduled:* deferred:* ready:* canceled:* \
           worker:* workers* execution:* executions:* group:* groups scheduler* clean_registries:*",
    counts: Counts {
        waiting: &[PoppedLists],
        delayed: &[SortedSet("scheduled:*"), SortedSet("deferred:*"), SortedSet("ready:*")],
        active: &[SortedSet("wip:*")],
        failed: &[SortedSet("failed:*")],
    },
    oldest: Some((&[First("queue:*")], Timestamp::Field { hash: JOB, field: "enqueued_at" })),
    ..unmarked("RQ", &["rq:queue:*"])
};

const RESQUE: Library = Library {
    layout: Layout::Calls,
    side: Side::Left,
    prefix: "resque:",
    usual_keys: &["resque:queues"],
    keys: "queue:* queues failed *_failed worker:* workers* stat:* delayed* timestamps:* schedules* \
           persistent_schedules",
    shared: Counts { failed: &[List("failed")], ..UNKNOWN },
    ..unmarked("Resque", &["resque*:queue:*"])
};

/// The libraries, in the order in which their queues are shown.
pub(crate) static LIBRARIES: [Library; 11] = [
    BULLMQ,
    SIDEKIQ,
    CELERY,
    RQ,
    RESQUE,
    Library { keys: "huey.*", ..unmarked("Huey", &["huey.redis.*"]) },
    Library { keys: "django_q:*", ..unmarked("Django Q", &["django_q:*:q"]) },
    Library { keys: "taskiq*", ..unmarked("Taskiq", &["taskiq"]) },
    Library {
        keys: "machinery_tasks delayed_tasks task_????????-????-* group_????????-????-*",
        ..unmarked("Machinery", &["machinery_tasks"])
    },
    Library { keys: "queue.*", ..unmarked("Yii", &["queue.waiting"]) },
    // The remaining lists that `--redeliver` names.
    unmarked("other", &[]),
];

const fn unmarked(name: &'static str, patterns: &'static [&'static str]) -> Library {
    Library {
        name,
        layout: Layout::Unmarked,
        side: Side::Right,
        patterns,
        prefix: "",
        usual_keys: &[],
        keys: "",
        counts: Counts { waiting: &[PoppedLists], ..UNKNOWN },
        shared: UNKNOWN,
        oldest: None,
    }
}

impl Layout {
    /// Returns the form of its jobs, if a list of this name can be one of its queues.
    pub(crate) fn form_of_jobs(self, list: &[u8]) -> Keep {
        match self {
            Layout::Calls if has_word(list, QUEUE) => Keep::CALL,
            Layout::Ids if has_word(list, QUEUE) => Keep::ID,
            Layout::Messages if !is_internal(list) => Keep::MESSAGE,
            _ => Keep::NEVER,
        }
    }
}

/// Returns the ways to split the key of a list `PREFIXqueue:NAME` into prefix and name.
pub(crate) fn splits(list: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    const MAX_SPLITS: usize = 4;
    memmem::find_iter(list, QUEUE).take(MAX_SPLITS).map(|at| (&list[..at], &list[at + QUEUE.len()..]))
}

/// Returns whether a key is for the messages that Celery's workers send to each other.
pub(crate) fn is_internal(key: &[u8]) -> bool {
    has_word(key, ".pidbox") || has_word(key, "celeryev.") || key.ends_with(b".celeryev")
}

/// Returns whether a key contains a word.
pub(crate) fn has_word(key: &[u8], word: &str) -> bool {
    memmem::find(key, word.as_bytes()).is_some()
}

/// Returns the name of a queue's key.
pub(crate) fn key_of(prefix: &[u8], template: Template, queue: &[u8]) -> Vec<u8> {
    match template.split_once('*') {
        Some((before, after)) => [prefix, before.as_bytes(), queue, after.as_bytes()].concat(),
        None => [prefix, template.as_bytes()].concat(),
    }
}
