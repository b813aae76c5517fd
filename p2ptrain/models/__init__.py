"""The networks: image models, the GPT, pretrained bases, and their conversion to GGUF."""
