//! A node lies about the events that it has found.

use std::process::{Command, Output};

use cybermesh_api::pb;
use cybermesh_proto::Code;
use prost::Message as _;

use super::{ProxiedClient, node_with_blocks};

#[tokio::test(flavor = "multi_thread")]
async fn event_list_refuses_a_forged_field() {
    let node = node_with_blocks();
    let proxied = ProxiedClient::new(&node).await;
    let list = async |forgery: fn(&mut [pb::Item])| -> Output {
        proxied.forge(move |bytes| {
            if let Ok(mut reply) = pb::EventList::decode(bytes.as_slice())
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

    let forgeries: [fn(&mut [pb::Item]); 6] = [
        |events| events[0].producer_name = Some("another".into()),
        |events| events[1] = events[0].clone(),
        |events| events[0].time = None,
        |events| events[0].outcome = Some(pb::Outcome::new(Code::PolicyDenied.number().into())),
        |events| events[0].event = events[1].event.clone(),
        |events| events[0].index += 1,
    ];
    for forgery in forgeries {
        let forged = list(forgery).await;
        assert_eq!((forged.status.code(), forged.stdout.len()), (Some(6), 0), "{forged:?}");
    }
}
