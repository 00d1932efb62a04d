//! The channel rules of ACL files.

use super::acl::{login, start};
use super::secret;
use skink_tests::Watchdog;

const OTHERS: &str = "user admin on >admin ~* &* +@all\nuser none on >none ~* +@all +publish|news\n";

#[test]
fn channel_rules_apply_to_requests_and_to_existing_subscriptions() {
    let _watchdog = Watchdog::minutes(5, "channel_rules_apply_to_requests_and_to_existing_subscriptions");
    let folder = tempfile::tempdir().unwrap();
    let server =
        start(folder.path(), &format!("{OTHERS}user app on >app &a* +@pubsub +@transaction (&b +subscribe)\n"));
    let [mut admin, mut none, mut app, mut kept, mut lost] =
        ["admin", "none", "app", "app", "app"].map(|user| login(server.wire(), user));
    none.exchange("PUBLISH news x; SUBSCRIBE a; UNSUBSCRIBE a; PUBSUB NUMPAT", "-NOPERM; -NOPERM; *3; :0");
    for request in ["PUBLISH b x", "SPUBLISH b x", "SUBSCRIBE a b", "SSUBSCRIBE b", "PSUBSCRIBE ab*"] {
        app.exchange(request, "-NOPERM No permissions to access a channel");
        admin.exchange(&format!("ACL DRYRUN app {request}"), "User app has no permissions");
    }
    admin.exchange("ACL LOG 1", "*1 *20 count :1 reason channel context toplevel object ab* username app");
    assert!(admin.say("INFO stats").contains("acl_access_denied_channel:7"));
    kept.exchange("SUBSCRIBE ab; SUBSCRIBE b", "*3; *3");
    lost.exchange("PSUBSCRIBE a*", "*3");
    app.exchange("MULTI; PUBLISH a x", "+OK; +QUEUED");

    secret(folder.path(), "users", &format!("{OTHERS}user app on >app ~* &ab +@all (&b)\n"));
    admin.exchange("ACL LOAD; PUBLISH ab x", "+OK; :");
    assert_eq!(lost.rest(), b"");
    kept.exchange("", "*3 message ab x");
    app.exchange("EXEC", "-EXECABORT Transaction discarded because of: NOPERM");
}
