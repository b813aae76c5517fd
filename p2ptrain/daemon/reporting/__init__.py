"""What the user is shown: status, progress, curves and logs."""
