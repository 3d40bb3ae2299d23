//! A node lies about the events that it has found.

use std::process::{Command, Output};

use cybermesh_api::pb;
use cybermesh_proto::Code;
use prost::Message as _;

use super::{ProxiedClient, node_with_blocks};

#[tokio::test(flavor = "multi_thread")]
async fn event_list_refuses_a_forged_event_and_ignores_a_forged_name() {
    let node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    let list = async |forgery: fn(&mut [pb::FoundEvent])| -> Output {
        proxied.forge(move |bytes| {
            if let Ok(mut reply) = pb::SearchReply::decode(bytes.as_slice())
                && reply.events.len() == 3
            {
                forgery(&mut reply.events);
                *bytes = reply.encode_to_vec();
            }
        });
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args([
            "event",
            "list",
            "--node",
            &proxied.address,
            "--genesis",
            &node.chain_id().to_string(),
        ]);
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    };
    let honest = list(|_| {}).await;
    assert!(honest.stdout.starts_with(b"3 events"), "{honest:?}");
    assert_eq!(list(|events| events[0].producer = "another".into()).await.stdout, honest.stdout);
    let forgeries: [fn(&mut [pb::FoundEvent]); 5] = [
        |events| events[1] = events[0].clone(),
        |events| events[0].time_ms += 1,
        |events| events[0].outcome = Code::PolicyDenied.number().into(),
        |events| events[0].event = events[1].event.clone(),
        |events| events[0].index += 1,
    ];
    for forgery in forgeries {
        let forged = list(forgery).await;
        assert_eq!((forged.status.code(), forged.stdout.len()), (Some(6), 0), "{forged:?}");
    }
}
