model_info:
  id: gpt-4o-east
  quotum: { kind: sliding, reserve: learned }    # `provider: openai` would count as OpenAI does
