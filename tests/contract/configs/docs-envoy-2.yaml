# quotum.yaml
preset: whole_limit
rls: { rules: rules.yaml }                 # one rule file, or a directory of them
