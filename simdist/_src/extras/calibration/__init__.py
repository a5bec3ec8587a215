"""Network settings fitted to the output of iperf3, ping and nccl-tests."""
