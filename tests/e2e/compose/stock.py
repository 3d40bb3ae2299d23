"""Queries a subject and reads a commit, with only the code that protoc generates."""

from pathlib import Path

import grpc
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from cybermesh.api.v1.query_pb2_grpc import QueryStub
from cybermesh.control.v1.commit_pb2 import Commit
from cybermesh.model.v1.rules_pb2 import GetSubjectRequest

channel = grpc.secure_channel(
    "localhost:7401", grpc.ssl_channel_credentials(Path("cluster/client/ca.crt").read_bytes())
)
login = [("authorization", "Bearer " + Path("cluster/client.token").read_text().strip())]
subject = QueryStub(channel).GetSubject(
    GetSubjectRequest(tenant="acme", subject="203.0.113.7"), metadata=login
)

consumer = Consumer({"bootstrap.servers": "127.0.0.1:9092", "group.id": "stock", "enable.auto.commit": False})
consumer.assign([TopicPartition("control.commits.v1", 0, OFFSET_BEGINNING)])
commit = Commit.FromString(consumer.poll().value())
assert 0 < commit.height <= subject.as_of.height and len(commit.hash) == len(commit.state_root) == 64
print("blocked", subject.blocked, "after", commit.time.ToJsonString())
