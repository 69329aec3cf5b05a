deployments:
  - id: llama
    model: llama
    upstream: http://127.0.0.1:4010/v1  # the stub, in place of http://vllm:8000/v1
    max_parallel_requests: 3            # at most vLLM's --max-num-seqs
    wait: 30s
