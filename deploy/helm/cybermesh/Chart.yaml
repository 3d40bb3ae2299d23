apiVersion: v2
name: cybermesh
description: Validators, bridges, gateway, forwarder and agents of CyberMesh
version: 0.1.0
kubeVersion: ">=1.29.0-0"
