"""Displays a run live, and saves it afterwards as charts, a web page and a folder."""
