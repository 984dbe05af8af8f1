"""Price a call, by whichever route it is made. Importing this package does not load genai-prices."""
