//! A machine that starts with a clock that is far ahead.

use super::cluster::Cluster;

const HOUR: u64 = 3_600_000;

#[test]
fn its_first_writes_do_not_move_the_time_of_the_order_also_where_one_other_is_all_that_it_hears() {
    for is_one_away in [false, true] {
        let mut cluster = Cluster::new(3);
        cluster.put(1, "before");
        let before = cluster.node(1).time_ms();
        cluster.kill(3);
        if is_one_away {
            cluster.kill(2);
        }
        cluster.advance_clock(3, HOUR);
        cluster.start(3);
        cluster.put(3, "before any session");
        cluster.put(3, "before the runtime has set its clock");
        assert_eq!(cluster.node(3).time_ms(), before);
        assert_eq!(cluster.node(3).take_clock_shift(), Some(-HOUR.cast_signed()));
    }
}
