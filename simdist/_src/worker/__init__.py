"""What one worker can request, compute and send: its program, codecs, linear algebra and counted work."""
