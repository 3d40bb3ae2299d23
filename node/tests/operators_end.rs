//! A node as its supervisor sees it: it starts, says that it waits for the others, and ends when asked to.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)]

mod common;

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use common::Place;
use cybermesh::home::ClusterPlan;
use cybermesh::local::free_ports;
use rustix::process::{Pid, Signal, kill_process};

/// Starts the first of four nodes as `cybermesh dev` starts its own, and returns when it answers.
fn started(place: &Place) -> Child {
    let words = File::create(place.folder.path().join("words")).unwrap();
    let mut child = Command::new(env!("CARGO_BIN_EXE_cybermesh"))
        .args(["start", "--with-parent", "--home"])
        .arg(place.home(1))
        .stdin(Stdio::piped())
        .stdout(words.try_clone().unwrap())
        .stderr(words)
        .spawn()
        .unwrap();
    let admin = place.cluster.nodes[0].node.admin;
    while ask(admin).is_none() {
        assert!(child.try_wait().unwrap().is_none(), "{}", said(place));
        std::thread::yield_now();
    }
    child
}

fn ask(admin: std::net::SocketAddr) -> Option<String> {
    let mut link = TcpStream::connect(admin).ok()?;
    link.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").ok()?;
    let mut answer = String::new();
    link.read_to_string(&mut answer).ok()?;
    Some(answer)
}

fn said(place: &Place) -> String {
    std::fs::read_to_string(place.folder.path().join("words")).unwrap()
}

fn alone(port: u16) -> Place {
    Place::of(&ClusterPlan::local(4, free_ports(port, 4).unwrap()))
}

#[test]
fn a_node_ends_when_asked_to_though_its_parent_lives() {
    let place = alone(9400);
    let mut child = started(&place);
    kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    // Its standard input stays open: only the signal tells it to end.
    let status = {
        let _input = child.stdin.take();
        child.wait().unwrap()
    };
    assert!(status.success(), "{status}: {}", said(&place));
}

#[test]
fn a_node_ends_with_its_parent() {
    let place = alone(10_400);
    let mut child = started(&place);
    drop(child.stdin.take());
    let status = child.wait().unwrap();
    assert!(status.success(), "{status}: {}", said(&place));
}
