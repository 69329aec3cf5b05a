# The preset whole_limit. Copy this file to compose.override.yaml, which every `docker compose` command then reads.
services:
  quotum:
    environment:
      QUOTUM_PRESET: whole_limit
      # The preset's own values, because the `gossip` section of config/quotum.yaml would override them.
      QUOTUM_FIRST_WINDOW: admit
      QUOTUM_LOST_PODS: failover
