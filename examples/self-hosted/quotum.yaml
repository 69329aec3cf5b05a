proxy: { callers_file: callers.yaml }
deployments:
  - id: local
    model: smol
    upstream: http://127.0.0.1:4010/v1
    api_key: os.environ/MODEL_API_KEY  # omit this if the server needs no key
    max_parallel_requests: 3           # llama.cpp's --parallel
    wait: 2m                           # long enough for a restart of the server
