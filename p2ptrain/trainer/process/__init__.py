"""The trainer process and its pipe protocol with the daemon."""
