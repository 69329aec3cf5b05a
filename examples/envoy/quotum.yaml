rls: { rules: rules.yaml, listen: "127.0.0.1:8080", http: "127.0.0.1:0" }
