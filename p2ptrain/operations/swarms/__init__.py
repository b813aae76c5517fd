"""Creates, joins, publishes and changes swarms."""
