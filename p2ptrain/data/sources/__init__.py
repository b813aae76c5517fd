"""Opens files and hub repositories as text or rows."""
