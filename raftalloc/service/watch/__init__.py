"""The watch package."""
