"""The graphs of peers in decentralized training."""
