apiVersion: v2
name: skink
description: A durable, replicated key-value database that speaks the Redis protocol
version: 0.7.0
kubeVersion: ">=1.31.0-0"
