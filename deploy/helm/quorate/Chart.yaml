apiVersion: v2
name: quorate
description: A sharded, Raft-replicated key-value store
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.27.0-0"
