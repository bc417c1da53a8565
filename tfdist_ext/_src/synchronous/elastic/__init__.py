"""Runs Keras loops on workers that regroup in place; see docs/design/elastic.md."""
