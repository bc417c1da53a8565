"""Helpers, emulators and pytest plugins that several folders share."""
