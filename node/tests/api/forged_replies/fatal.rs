//! A node answers with replies that would end its client, by a panic or by their size.

use std::convert::Infallible;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderValue};
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::{ANSWER_BYTES_MAX, pb};
use cybermesh_client::{Channels, NodeChannel};
use cybermesh_support::TIMEOUT;
use futures::future::select_all;
use futures::{FutureExt as _, StreamExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::api::test_node::endpoint_at;

/// Starts a node that answers each call with a message's length and these bytes, and never ends it.
async fn client_of(name: &str, length: usize, bytes: Vec<u8>) -> NodeClient<NodeChannel> {
    let start = [
        &[0][..],
        &u32::try_from(length).unwrap().to_be_bytes(),
        &bytes,
    ]
    .concat();
    let answer = async move || {
        let frames = stream::iter([Ok::<_, Infallible>(start)]).chain(stream::pending());
        (
            [("content-type", "application/grpc")],
            Body::from_stream(frames),
        )
    };
    client_of_router(name, Router::new().fallback(answer)).await
}

async fn client_of_router(name: &str, router: Router) -> NodeClient<NodeChannel> {
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let mut node = endpoint_at(&incoming.local_addr().unwrap().to_string());
    node.name = name.into();
    let routes = Routes::from(router);
    tokio::spawn(
        Server::builder()
            .add_routes(routes)
            .serve_with_incoming(incoming),
    );

    let channel = Channels::default().open(&node).await.unwrap();
    NodeClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_of_empty_elements_is_refused() {
    let ids = b"\x0a\x00".repeat(1024 * 1024);
    let mut node = client_of("of-elements", ids.len(), ids).await;

    let reply = timeout(TIMEOUT, node.submit(pb::SubmitRequest::default())).await;
    assert_eq!(
        reply.unwrap().unwrap_err().message(),
        "the lists of cybermesh.api.v1.SubmitReply are too long"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn node_may_announce_the_largest_receipt_only_to_one_call_at_a_time() {
    let node = client_of("of-receipts", 64 * 1024 * 1024, Vec::new()).await;
    let call = || {
        let mut node = node.clone();
        async move { node.item(pb::ItemRequest::default()).await }.boxed()
    };

    // The second round shows that an ended call frees its share.
    for _ in 0..2 {
        let both = select_all([call(), call()]);
        let (refused, _, mut other) = timeout(TIMEOUT, both).await.unwrap();
        assert_eq!(refused.unwrap_err().message(), "its replies are too large");
        let waiting = timeout(Duration::from_millis(100), other.remove(0)).await;
        assert!(waiting.is_err(), "the other call has ended: {waiting:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_details_that_are_not_base64_end_only_the_call() {
    let mut status = HeaderMap::new();
    status.insert("grpc-status", HeaderValue::from_static("13"));
    status.insert("grpc-message", HeaderValue::from_static("hostile"));
    status.insert("grpc-status-details-bin", HeaderValue::from_static("!"));

    let headers = status.clone();
    let in_headers = Router::new().fallback(async move || headers);
    let in_trailers = Router::new().fallback(async move || {
        let empty_message = Full::new(Bytes::from_static(&[0; 5]));
        Body::new(empty_message.with_trailers(async { Some(Ok(status)) }))
    });
    for router in [in_headers, in_trailers] {
        let mut node = client_of_router("of-details", router).await;
        let reply = node.peers(pb::PeersRequest {}).await;
        assert_eq!(reply.unwrap_err().message(), "hostile");
    }
}
