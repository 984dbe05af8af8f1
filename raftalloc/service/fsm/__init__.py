"""The fsm package."""
