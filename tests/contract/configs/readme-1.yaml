litellm_settings:
  callbacks: ["quotum.litellm.handler"]
