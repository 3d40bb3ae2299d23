//! A node lies about the events that it has found.

use cybermesh_api::pb;
use cybermesh_harness::{Output, cli};
use cybermesh_proto::Code;
use insta::assert_snapshot;
use prost::Message as _;
use tempfile::TempDir;

use super::{ProxiedClient, node_with_blocks};

#[tokio::test(flavor = "multi_thread")]
async fn event_list_refuses_a_forged_field() {
    let node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    let directory = TempDir::new().unwrap();
    let command = cli(
        &directory,
        format!(
            "event list --node {} --genesis {}",
            proxied.address,
            node.chain_id()
        ),
    );
    let list = async |forgery: fn(&mut [pb::Item])| -> Output {
        proxied.forge(move |bytes| {
            if let Ok(mut reply) = pb::EventList::decode(bytes.as_slice())
                && reply.events.len() == 3
            {
                forgery(&mut reply.events);
                *bytes = reply.encode_to_vec();
            }
        });
        command.run_async().await
    };
    assert_snapshot!(list(|_| {}).await.masked(), @"
    3 events, newest first (as of [AGE] ago)
      proven  each event, with its time, producer and outcome
      completeness  reported by 127.0.0.1:[PORT] and not verified, up to height [N], [TIME]

      time  producer  subject  severity  title  target  outcome  case  event
      [TIME]  sensor-12, key det-1  ip 203.0.113.7  fatal  Anomaly.Detected.v1  –  event.applied  case-3  [ID]
      [TIME]  sensor-12, key det-1  ip 203.0.113.7  fatal  Anomaly.Detected.v1  –  event.applied  case-2  [ID]
      [TIME]  sensor-12, key det-1  ip 203.0.113.7  fatal  Anomaly.Detected.v1  –  event.applied  case-1  [ID]
    --- stderr
    warning: the newest proven state is from [AGE] ago; the chain may have stopped, see `cybermesh status`
    ");

    let forgeries: [fn(&mut [pb::Item]); 6] = [
        |events| events[0].producer_name = Some("another".into()),
        |events| events[1] = events[0].clone(),
        |events| events[0].time = None,
        |events| events[0].outcome = Some(pb::Outcome::new(Code::PolicyDenied.number().into())),
        |events| events[0].event = events[1].event.clone(),
        |events| events[0].index += 1,
    ];
    for forgery in forgeries {
        assert_eq!(list(forgery).await.exits(6).stdout, "");
    }
}
