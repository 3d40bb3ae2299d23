# docs/operating/kubernetes.md is the guide. The chart makes no key: each pod needs the secret that the guide names.

# Required: the image of a release with its tag, and the genesis hash.
image: ""
genesis: ""
imagePullSecrets: []
# This image copies the key files of the gateways and the forwarder, because a mounted secret is open to a group.
# It reads their keys, so name a copy in your own registry, or a digest.
copyImage: busybox:1.37
# An empty name selects the default class. Like each `disk`, it is fixed once its StatefulSet exists.
storageClass: ""

# A change of the image or of these values reaches a validator when you evict its pod.
validators:
  count: 4
  # During an upgrade, the validators get the new image first. An empty value stands for `image`.
  image: ""
  # Starts a new image without its check of the stored results. Set it only after a bad build on a quorum, for one start.
  skipReplayCheck: false
  # The SHA-256 of ca.crt in the chain's config map. Set it only after you have replaced the CA.
  caHash: ""
  # A validator runs only on a machine that has its name in this label: node-restriction.kubernetes.io/RELEASE by default.
  # A machine can give itself a label with another prefix, and so get the keys of further validators.
  machineLabel: ""
  # docs/operating/sizing.md calculates the size, and the guide shows how to change it.
  disk: 100Gi
  # Settings of docs/reference/settings.md.
  settings:
    # With a list, the metrics name tenants, as the security dashboard needs. networkPolicy.monitoring guards the port.
    admin.allowed_ips: [0.0.0.0/0, "::/0"]
  resources: {requests: {cpu: "1", memory: 4Gi}, limits: {memory: 7Gi}}
  tolerations: []
  priorityClassName: ""

# The prefixes of clients outside the cluster. With them, each validator gets a load balancer for gRPC and HTTP.
outside:
  from: []
  # The annotations of these services. $(NAME) stands for the validator's name.
  annotations: {}

# The defaults of bridges, gateways and the forwarder. Each of them may have `resources` of its own.
clients:
  resources: {requests: {cpu: 100m, memory: 512Mi}, limits: {memory: 512Mi}}
  disk: 1Gi

# Brokers enable the bridges.
kafka:
  brokers: []
  # The bridges divide the partitions among themselves.
  bridges: 2
  # The names of the bridges' two consumer groups begin with this name.
  group: cybermesh
  # Whether the secrets of the bridges and the gateways have the file kafka.properties, for TLS and SASL.
  properties: false

# Each entry is a gateway, whose secret has the release's name and the entry's, such as mesh-falco.
# A second secret, such as mesh-falco-env or mesh-forward-env, may set variables.
#   config     the text of its file; the secret's files are in /secret, and its key files also on its disk, /data
#   replicas   1 by default; more only if all its sources are Kafka topics
#   senders    the peers of a NetworkPolicy that may reach the port of `listen`
gateways: {}

# `config` is the text of the forwarder's file, and enables it.
forward:
  config: ""

# The prefixes of the cluster's machines enable the agents. Agents may connect from these, and never block them.
agent:
  machines: []
  # Further prefixes that the machines need, such as public addresses of the API server, the registry and the brokers.
  neverBlock: []
  options: [--nftables]
  resources: {requests: {cpu: 20m, memory: 256Mi}, limits: {memory: 1280Mi}}
  nodeSelector: {}
  # Machines for ingress often have taints, and attackers reach them first.
  tolerations: [{operator: Exists}]
  # With a high priority, a full machine makes room for its agent. The validators must run with the same class first.
  priorityClassName: ""

# The first two lists have peers of a NetworkPolicy, such as `{ipBlock: {cidr: 10.0.0.0/8}}`.
networkPolicy:
  # Further clients of the validators' APIs.
  clients: []
  # The scrapers of port 7403.
  monitoring: []
  # Further egress rules of the validators, such as for an issuer of tokens or for traces.
  egress: []

# The name of one validator, for which templates/rollback.yaml renders a pod. Never install a release with this value.
rollback: ""
