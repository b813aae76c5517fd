"""What all commands share: options, output, the status line and the keyboard."""
