//! Tests when members begin to defragment by themselves. The copy runs on a real thread, so the
//! simulator has to hold each defragmentation before that.

use std::time::Duration;

use quorate_config::PhysicalQuota;
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::maintenance_server::Maintenance as _;
use quorate_server::api::grpc::maintenance::Maintenance;
use quorate_sim::machine::Machine;
use quorate_sim::operator::{Layout, Operator};
use tokio::time::sleep;

use super::operate;

const QUOTA: u64 = 16 << 20;
/// Each of three members has a turn in 15 s, after the second in which it measures its file.
const ROUND: Duration = Duration::from_secs(17);

fn defragmenting(operator: &Operator) -> Vec<usize> {
    let is_busy =
        |at: &usize| operator.world.process(*at).unwrap().access.member.is_defragmenting();
    operator.world.running().into_iter().filter(is_busy).collect()
}

#[test]
fn members_defragment_one_at_a_time() {
    let prepare =
        |machine: &mut Machine| machine.config.storage.quota_physical = PhysicalQuota::Bytes(QUOTA);
    operate(Layout::Founded(3), prepare, async |operator| {
        // Under the alarm, members do not first wait for writes to use the free pages.
        let alarm = pb::AlarmType::Nospace as i32;
        let action = pb::alarm_request::AlarmAction::Activate as i32;
        let request = tonic::Request::new(pb::AlarmRequest { action, member_id: 1, alarm });
        let raise = async move |access| Maintenance::new(access, "".into()).alarm(request).await;
        operator.world.call(0, raise).await.expect("an alarm");
        sleep(Duration::from_secs(1)).await;
        for at in operator.all() {
            // A defragmentation first waits for the applier's checkpoint.
            operator.world.stop(at, Some("applier"), Duration::from_hours(1));
            operator.machine(at).fragment(QUOTA / 10 * 9);
        }
        sleep(2 * ROUND).await;
        let first = defragmenting(operator);
        assert_eq!(first.len(), 1, "not one member defragments, but {first:?}");

        // The others were only waiting: one begins once the notice of the first has expired.
        operator.stop(first);
        sleep(2 * ROUND).await;
        assert_eq!(defragmenting(operator).len(), 1);
    });
}
