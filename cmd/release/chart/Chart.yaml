apiVersion: v2
name: felix
description: A cluster of felix message brokers that forms by itself
version: 0.0.0-dev
appVersion: 0.0.0-dev
kubeVersion: ">=1.28.0-0"
