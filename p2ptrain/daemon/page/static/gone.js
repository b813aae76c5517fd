// Loads the page again once the swarm is public again.
function follow() {
  const stream = new EventSource(new URL("events", import.meta.url));
  stream.onmessage = (event) => JSON.parse(event.data).gone || location.reload();
  // A browser gives up when a proxy replies with an error.
  stream.onerror = () => stream.readyState === EventSource.CLOSED && setTimeout(follow, 20000);
}

follow();
